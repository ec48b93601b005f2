"""K-FAC: Kronecker-factored approximate curvature."""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection
from typing import Any

import tensorflow as tf

from tfdist._compat.calls import current_call
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.applying import apply_reduced, deserialize
from tfdist._compat.optimizers.bases import KerasLossScaleOptimizer
from tfdist._compat.optimizers.capabilities import (
    accumulates,
    check_optimizer,
    clips,
    scales_loss,
    wants_local,
)
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.variables import first_copy, optimizers_of, unwrap, variable_path
from tfdist.arguments import check_number
from tfdist.cluster.notice import notice
from tfdist.comm.process_group import group_of, is_ours
from tfdist.comm.tensors import Gradient, merge_duplicates
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.integration.optimizers.loss_scale import scale_around
from tfdist.integration.optimizers.reduction import reduce_to_owners
from tfdist.integration.optimizers.wrapper import Wrapper
from tfdist.optimizers.kronecker.blocks import block_of
from tfdist.optimizers.kronecker.curvature import Curvature
from tfdist.optimizers.kronecker.layer_taps import alive, layers_of, record_uses
from tfdist.optimizers.kronecker.microbatches import MicrobatchFactors

_log = logging.getLogger(__name__)
_SCHEDULED = ("damping", "kl_clip")


@keras.saving.register_keras_serializable(package="tfdist")
class KFAC(Wrapper):
    """K-FAC: an optimizer wrapper that preconditions gradients by the inverse curvature.

    ```
    every `factor_update_steps`:
        A = rho A + (1 - rho) E[a a']      a: the layer's input, with a 1 for the bias
        G = rho G + (1 - rho) E[g g']      g: gradient of a sample's loss with respect to W a
    every `inverse_update_steps`:
        A^-1, G^-1                         damped, each computed by one rank
    every step:
        V  = A^-1 (dL/dW) G^-1             W as Keras has it: inputs x outputs
        nu = min(1, sqrt(kappa / (gamma^2 |sum over layers of <V, dL/dW>|)))
        step with nu V

    rho: factor_decay, or 1 - 1 / k in the k-th update if that is less
    kappa: kl_clip    gamma: learning_rate
    ```

    It preconditions the gradients of Dense, Conv2D and Embedding layers; for an Embedding, A is
    diagonal. Other gradients pass through unchanged. The loss must be a mean over the samples of a
    batch, as Keras's losses are. Under a strategy, the factors A and G are those of the global
    batch.

    Args:
        learning_rate: gamma of momentum SGD. Defaults to 0.1; omit it with `inner`.
        momentum: The momentum of SGD. Defaults to 0.9; omit it with `inner`.
        damping: Sets how much is added to the diagonals of A and G before they are inverted; above
            0, or a `LearningRateSchedule`. The larger it is, the closer the update's direction is
            to that of `inner` alone. Defaults to 0.03.
        factor_decay: rho, in [0, 1). Defaults to 0.95.
        factor_update_steps: 1 or more. Defaults to 10.
        inverse_update_steps: 1 or more. Defaults to 100.
        kl_clip: kappa, above 0, or a `LearningRateSchedule`; None for no bound. While the bound is
            active (nu < 1), the learning rate has no effect. The stages of an asynchronous pipeline
            get equal parts of kappa. Defaults to 0.001.
        inner: The optimizer that applies the update. Defaults to `None`: SGD with `learning_rate`
            and `momentum`.
        name: The optimizer's name. Defaults to `"KFAC"`.

    Raises:
        ValueError: If a number is out of range, or `inner` is given with a rate, clips, accumulates
            or reduces gradients itself; in training, if a layer's factors cannot be inverted.

    Example:
        >>> layers = [keras.layers.Dense(4, "relu"), keras.layers.Dense(1)]
        >>> model = keras.Sequential([keras.Input((8,)), *layers])
        >>> model.compile(KFAC(0.1, damping=0.01), "mse")

    Reference:
        Martens and Grosse 2015, arXiv 1503.05671, sections 3 and 6.3; Grosse and Martens 2016,
        arXiv 1602.01407, for convolutions; Ba, Grosse and Martens 2017 for `kl_clip` and
        distributed inverses. The papers sample labels from the model; this uses the data's labels
        (the empirical Fisher), which needs no second backward pass. If a layer is called several
        times in a step, each call counts as further locations of the same samples.
    """

    sees_layers = True

    def __init__(
        self,
        learning_rate: float | keras.optimizers.schedules.LearningRateSchedule | None = None,
        momentum: float | None = None,
        damping: float | keras.optimizers.schedules.LearningRateSchedule = 0.03,
        factor_decay: float = 0.95,
        factor_update_steps: int = 10,
        inverse_update_steps: int = 100,
        kl_clip: float | keras.optimizers.schedules.LearningRateSchedule | None = 0.001,
        inner: keras.optimizers.Optimizer | None = None,
        name: str = "KFAC",
    ) -> None:
        if not callable(damping):
            check_number(
                "damping", damping, lambda d: d > 0, "a number above 0, or a LearningRateSchedule"
            )
        check_number("factor_decay", factor_decay, lambda d: 0 <= d < 1, "a number in [0, 1)")
        for argument, steps in (
            ("factor_update_steps", factor_update_steps),
            ("inverse_update_steps", inverse_update_steps),
        ):
            check_number(
                argument, steps, lambda n: n >= 1 and n == int(n), "an integer of 1 or more"
            )
        if kl_clip is not None and not callable(kl_clip):
            check_number(
                "kl_clip",
                kl_clip,
                lambda k: k > 0,
                "a number above 0, a LearningRateSchedule, or None",
            )
        super().__init__(_inner(learning_rate, momentum, inner), name)
        self.damping = damping
        self.factor_decay = factor_decay
        self.kl_clip = kl_clip
        self.factor_update_steps = factor_update_steps
        self.inverse_update_steps = inverse_update_steps
        self._curvature: Callable[[], Curvature]  # both are set by `create_variables`
        self._around: Callable[[], list[keras.optimizers.Optimizer]]
        record_uses(self)

    def create_variables(self, variables: list[tf.Variable]) -> None:
        indices = {id(unwrap(variable)): index for index, variable in enumerate(variables)}
        blocks = [block_of(layer, indices) for layer in layers_of(self, variables)]
        curvature = Curvature(blocks, self.add_zeros)
        around = [
            wrapper
            for wrapper in alive(KerasLossScaleOptimizer)
            if any(inner is self for inner in nested(wrapper))
        ]
        # Keras would track the variables and layers in these objects, so hide them in closures.
        self._curvature = lambda: curvature
        self._around = lambda: around
        covered = {index for block in blocks for index in (block.kernel, block.bias)}
        others = [
            variable_path(variable)
            for index, variable in enumerate(variables)
            if index not in covered
        ]
        if others:
            _log.info(
                "K-FAC passes these gradients unchanged to %s: %s.",
                type(self.inner_optimizer).__name__,
                ", ".join(others),
            )
        strategy = tf.distribute.get_strategy()
        if is_ours(strategy) and strategy.is_chief and group_of(strategy).device:
            notice(_log, "K-FAC inverts its factors in host memory.")
        if is_ours(strategy) and strategy.is_chief and group_of(strategy).compresses:
            _log.warning(
                "K-FAC amplifies the error of gradient compression, most in directions of low "
                "curvature. If training suffers, raise `damping` or remove `compression`; of the "
                "codecs, fp16 is the most precise."
            )

    def apply_local(self, gradients: list[Gradient], variables: list[tf.Variable]) -> None:
        self.apply_reduced(reduce_to_owners(gradients, variables), variables)

    def apply_reduced(self, reduced: list[Gradient], variables: list[tf.Variable]) -> None:
        gradients = {
            self.index_of(variable): merge_duplicates(total)
            for total, variable in zip(reduced, variables, strict=True)
        }
        context = tf.distribute.get_replica_context()
        context.merge_call(
            lambda distribution: self._update_curvature(distribution, gradients.keys())
        )
        preconditioned, inner_product = self._curvature().precondition(gradients)
        total = context.merge_call(self._curvature().sum_products, args=(inner_product,))
        scale = 1.0 if self.kl_clip is None else self._kl_scale(total)
        for block, matrix in preconditioned.items():
            for index, value in zip(
                (block.kernel, block.bias), block.split(matrix, scale), strict=False
            ):
                if index in gradients:
                    gradients[index] = tf.cast(value, gradients[index].dtype)
        apply_reduced(self.inner_optimizer, list(gradients.values()), variables)

    def _update_curvature(
        self, distribution: tf.distribute.Strategy, indices: Collection[int]
    ) -> None:
        """Updates the factors and inverses that are due; called once, in cross-replica context."""
        call = current_call()
        if call is not None:
            for loss in tf.nest.flatten(getattr(call.model, "loss", None)):
                if str(getattr(loss, "reduction", "")).lower() == "sum":
                    raise UnsupportedError(
                        "K-FAC needs a mean loss: omit `reduction`, and multiply the learning "
                        "rate by the batch size.",
                        loss=type(loss).__name__,
                        reduction="sum",
                    )
        around = self._around() if call is None else optimizers_of(call.model)
        scale = scale_around(self, around)
        divisor = 1.0 if scale is None else first_copy(scale).read_value()
        damping = self._current(self.damping)
        every_steps = self.factor_update_steps, self.inverse_update_steps
        self._curvature().update(
            distribution, indices, every_steps, self.factor_decay, damping, divisor
        )

    def _microbatch_factors(self) -> MicrobatchFactors:
        return MicrobatchFactors(self._curvature(), self.factor_update_steps)

    def _kl_scale(self, inner_product: tf.Tensor) -> tf.Tensor:
        rate = tf.cast(unwrap(self.learning_rate), tf.float32)
        ratio = tf.math.divide_no_nan(self._current(self.kl_clip), rate**2 * tf.abs(inner_product))
        return tf.minimum(1.0, tf.sqrt(ratio))

    def _current(
        self, setting: float | keras.optimizers.schedules.LearningRateSchedule
    ) -> tf.Tensor:
        """Returns the value of a number or a schedule in this step."""
        step = first_copy(unwrap(self.iterations)).read_value()
        return tf.cast(setting(step) if callable(setting) else setting, tf.float32)

    def get_config(self) -> dict[str, object]:
        names = ("factor_decay", "factor_update_steps", "inverse_update_steps", *_SCHEDULED)
        settings = {name: getattr(self, name) for name in names}
        serialize = keras.optimizers.schedules.serialize
        return {
            **super().get_config(),
            **{name: serialize(v) if callable(v) else v for name, v in settings.items()},
        }

    @classmethod
    def from_config(
        cls, config: dict[str, Any], custom_objects: dict[str, object] | None = None
    ) -> KFAC:
        config = dict(config)
        for name in _SCHEDULED:
            if isinstance(config[name], dict):
                config[name] = keras.optimizers.schedules.deserialize(config[name], custom_objects)
        return cls(inner=deserialize(config.pop("optimizer"), custom_objects), **config)


def _inner(
    learning_rate: float | keras.optimizers.schedules.LearningRateSchedule | None,
    momentum: float | None,
    inner: keras.optimizers.Optimizer | None,
) -> keras.optimizers.Optimizer:
    if inner is None:
        return keras.optimizers.SGD(
            0.1 if learning_rate is None else learning_rate,
            momentum=0.9 if momentum is None else momentum,
        )
    if learning_rate is not None or momentum is not None:
        raise InvalidArgumentError(
            "`learning_rate` and `momentum` configure the default SGD; set them on `inner` "
            "instead.",
            learning_rate=learning_rate,
            momentum=momentum,
            inner=type(inner).__name__,
        )
    reasons = {
        "it is a KFAC already": any(
            hasattr(optimizer, "sees_layers") for optimizer in nested(inner)
        ),
        "it clips, which `kl_clip` is for": clips(inner),
        "put accumulation outside, as in GradientAccumulation(KFAC(...), steps)": accumulates(
            inner
        ),
        "it reduces gradients itself": wants_local(inner),
        "put loss scaling outside, as in LossScaleOptimizer(KFAC(...))": scales_loss(inner),
    }
    check_optimizer(inner, "KFAC", reasons)
    return inner
