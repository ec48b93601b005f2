"""LARS: layer-wise adaptive rate scaling."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import first_copy, variable_path
from tfdist.arguments import check_number
from tfdist.comm.tensors import Gradient
from tfdist.integration.optimizers.optimizer import Optimizer
from tfdist.optimizers.layer_adaptation import LayerAdaptation, refuse_exclusion


@keras.saving.register_keras_serializable(package="tfdist")
class LARS(LayerAdaptation, Optimizer):
    """Layer-wise adaptive rate scaling: momentum SGD with updates proportional to weight norms.

    ```
    lambda = eta * |w| / (|g| + beta * |w| + epsilon)         1 where |w| or |g| is 0
    v      = m * v - gamma * lambda * (g + beta * w)
    w      = w + v
    w      = w + m * v - gamma * lambda * (g + beta * w)      instead, with Nesterov

    eta: trust_coefficient    beta: weight_decay    m: momentum    gamma: learning_rate
    ```

    By default, biases and normalization parameters have lambda = 1 and beta = 0. Use it with
    warm-up, for batches so large that SGD with a scaled learning rate diverges.

    Args:
        learning_rate: gamma; a float, or a `LearningRateSchedule`.
        momentum: m, in [0, 1). Defaults to 0.9.
        weight_decay: beta, 0 or more. As in the paper, and unlike in Keras, it is added to the
            gradient. Defaults to 1e-4.
        trust_coefficient: eta, above 0; None for lambda = 1 everywhere, which is momentum SGD.
            Defaults to 0.001.
        epsilon: 0 or more. Defaults to 1e-9.
        nesterov: Whether to use Nesterov momentum. Defaults to `False`.
        exclude_from_layer_adaptation: Regular expressions; a variable whose path contains a match
            has lambda = 1 and beta = 0. Defaults to `None`: biases, gammas, betas and scales.
        weight_decay_multipliers: Maps regular expressions to factors of beta. The first match
            applies, even to an excluded variable. Defaults to `None`.
        name: The optimizer's name. Defaults to `"LARS"`.
        **kwargs: Arguments of every Keras optimizer: `clipnorm`, `clipvalue`, `global_clipnorm`,
            `use_ema`, `ema_momentum`, `ema_overwrite_frequency`; with Keras 3 also
            `loss_scale_factor` and `gradient_accumulation_steps`.

    Raises:
        InvalidArgumentError: If an argument is out of range.

    Example:
        >>> w = tf.Variable([3.0, 4.0])
        >>> lars = LARS(1.0, momentum=0.0, weight_decay=0.0, trust_coefficient=0.1)
        >>> _ = lars.apply_gradients([(tf.constant([0.0, 2.0]), w)])
        >>> w.numpy().round(3).tolist()
        [3.0, 3.5]

    Reference:
        You, Gitman and Ginsburg 2017, arXiv 1708.03888, equations 5 and 6. As there, momentum
        accumulates `gamma * lambda * g`, so a new learning rate affects the gradient term at once
        and the velocity gradually. Norms are computed after the all-reduce, in float32. Sparse
        gradients of embeddings have lambda = 1 and beta = 0, since their norm is not that of the
        layer.
    """

    # While `shard_optimizer` updates only some rows of variables: by their index, the norms of the
    # full weights and of the full gradient.
    _full_norms: Mapping[int, tuple[tf.Tensor, tf.Tensor]] | None = None

    def __init__(
        self,
        learning_rate: float | keras.optimizers.schedules.LearningRateSchedule = 0.1,
        momentum: float = 0.9,
        weight_decay: float = 1e-4,
        trust_coefficient: float | None = 0.001,
        epsilon: float = 1e-9,
        nesterov: bool = False,
        exclude_from_layer_adaptation: Sequence[str] | None = None,
        weight_decay_multipliers: Mapping[str, float] | None = None,
        name: str = "LARS",
        **kwargs: object,
    ) -> None:
        check_number("momentum", momentum, lambda m: 0 <= m < 1, "a number in [0, 1)")
        super().__init__(learning_rate, name, weight_decay=None, **kwargs)
        self.momentum = momentum
        self.nesterov = nesterov
        decay = 0.0 if self.has_decoupled_decay else weight_decay
        self._set_adaptation(
            decay,
            trust_coefficient,
            epsilon,
            exclude_from_layer_adaptation,
            weight_decay_multipliers,
        )
        self._rules: list[tuple[bool, float]] = []

    def create_slots(self, variables: Sequence[tf.Variable]) -> None:
        self.add_slots(variables, "velocity")
        self._rules = [self._rule(variable_path(variable)) for variable in variables]

    def exclude_from_weight_decay(
        self, var_list: Sequence[tf.Variable] | None = None, var_names: Sequence[str] | None = None
    ) -> None:
        refuse_exclusion(var_names)

    def smoothed_update(self, variable: tf.Variable) -> tf.Tensor:
        """Returns the expected next update, from which `PipelineModel` predicts weights."""
        return first_copy(self.slot("velocity", variable)).read_value()

    def velocities(self) -> list[tf.Variable]:
        """Returns the velocity of each variable.

        A velocity contains past learning rates, so callbacks rescale it when the rate changes
        (momentum correction).
        """
        return self.slots("velocity")

    def update(self, gradient: Gradient, variable: tf.Variable, learning_rate: tf.Tensor) -> None:
        if isinstance(gradient, tf.IndexedSlices):
            self._update_slices(gradient, variable, learning_rate)
            return
        index = self.index_of(variable)
        adapted, decay = self._rules[index]
        if adapted and self._full_norms and index in self._full_norms:
            ratio = self._ratio_of_norms(*self._full_norms[index], decay)
            learning_rate = learning_rate * tf.cast(ratio, variable.dtype)
        elif adapted:
            learning_rate = learning_rate * self._trust_ratio(variable, gradient, decay)
        self._momentum_step(
            variable, self.slot("velocity", variable), gradient, learning_rate, decay
        )

    def get_config(self) -> dict[str, object]:
        return {
            **super().get_config(),
            "momentum": self.momentum,
            "nesterov": self.nesterov,
            **self._adaptation_config(),
        }

    def _update_slices(
        self, gradient: tf.IndexedSlices, variable: tf.Variable, learning_rate: tf.Tensor
    ) -> None:
        velocity = self.slot("velocity", variable)
        momentum = tf.cast(self.momentum, variable.dtype)
        step = tf.IndexedSlices(-gradient.values * learning_rate, gradient.indices)
        velocity.assign(velocity * momentum)
        velocity.scatter_add(step)
        if self.nesterov:
            variable.scatter_add(step)
            variable.assign_add(velocity * momentum)
        else:
            variable.assign_add(velocity)
