"""K-FAC: steps that know how layers are curved."""

import logging
from collections.abc import Collection
from typing import Any

import tensorflow as tf

from tfdist._compat.calls import current_call, is_jit_compiled
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.applying import apply_reduced, deserialize
from tfdist._compat.optimizers.capabilities import accumulates, check_optimizer, clips, scales_loss, wants_local
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.variables import first_copy, optimizers_of, unwrap, variable_path
from tfdist.arguments import check_number
from tfdist.comm.tensors import merge_duplicates
from tfdist.compatibility import check_compatible, Feature
from tfdist.integration.optimizers.loss_scale import KerasLossScaleOptimizer, scale_around
from tfdist.integration.optimizers.reduction import reduce_to_owners
from tfdist.integration.optimizers.wrapper import Wrapper
from tfdist.optimizers.kronecker.blocks import block_of
from tfdist.optimizers.kronecker.curvature import Curvature, sum_over_owners
from tfdist.optimizers.kronecker.layer_taps import alive, layers_of, note_uses

_log = logging.getLogger(__name__)
_SCHEDULED = ("damping", "kl_clip")


@keras.saving.register_keras_serializable(package="tfdist")
class KFAC(Wrapper):
    """Multiplies the gradient of each layer by the inverse of its curvature, and leaves the step to another optimizer.

    ```
    A  = rho A + (1 - rho) E[a a']          a: what the layer is given, with a 1 for the bias       every `factor_update_steps`
    G  = rho G + (1 - rho) E[g g']          g: gradient of a row's loss with respect to W a
    A^-1, G^-1                              damped, each computed by one rank                       every `inverse_update_steps`
    V  = A^-1 (dL/dW) G^-1                  W as Keras has it: inputs x outputs
    nu = min(1, sqrt(kappa / (gamma^2 |sum over layers of <V, dL/dW>|)))
    step with nu V

    rho: factor_decay, or 1 - 1 / k in the k-th update if that is less    kappa: kl_clip    gamma: learning_rate
    ```

    It does so for Dense, Conv2D and Embedding layers, of which the last has a diagonal A; gradients of all others go on as they
    are. The loss must be a mean over the rows of a batch, as Keras's are. Under a strategy, factors are those of the global batch.

    Args:
        learning_rate: gamma of momentum SGD. Defaults to 0.1; leave it out with `inner`.
        momentum: Of momentum SGD. Defaults to 0.9; leave it out with `inner`.
        damping: lambda, above 0; or a `LearningRateSchedule` for it. More of it makes a step more like the inner optimizer's own.
            Defaults to 0.03.
        factor_decay: rho, in [0, 1). Defaults to 0.95.
        factor_update_steps: 1 or more. Defaults to 10.
        inverse_update_steps: 1 or more. Defaults to 100.
        kl_clip: kappa, above 0; or a `LearningRateSchedule` for it; None for steps of any size. While it bounds them, the learning
            rate changes nothing. Defaults to 0.001.
        inner: The optimizer that takes the step. Defaults to `None`: SGD with `learning_rate` and `momentum`.
        name: The optimizer's name. Defaults to `"KFAC"`.

    Raises:
        ValueError: If a number is outside its range, `inner` comes with a rate, or it clips, accumulates or sums itself; in
            training, if a layer's factors cannot be inverted.

    Example:
        >>> model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(4, "relu"), keras.layers.Dense(1)])
        >>> model.compile(KFAC(0.1, damping=0.01), "mse")

    Reference:
        Martens and Grosse 2015, arXiv 1503.05671, sections 3 and 6.3; Grosse and Martens 2016, arXiv 1602.01407, for convolutions;
        Ba, Grosse and Martens 2017 for `kl_clip`, and for inverses that ranks share. There labels are drawn from what the model
        predicts; here they are those of the data, which costs no second backward pass. Of a layer that is called several times in a
        step, each call counts as one more place of the same rows.
    """

    sees_layers = True

    def __init__(
        self,
        learning_rate: Any = None,
        momentum: float | None = None,
        damping: Any = 0.03,
        factor_decay: float = 0.95,
        factor_update_steps: int = 10,
        inverse_update_steps: int = 100,
        kl_clip: Any = 0.001,
        inner: Any = None,
        name: str = "KFAC",
    ) -> None:
        if not callable(damping):
            check_number("damping", damping, lambda d: d > 0, "a number above 0, or a LearningRateSchedule")
        check_number("factor_decay", factor_decay, lambda d: 0 <= d < 1, "a number in [0, 1)")
        for name_of_steps, steps in (("factor_update_steps", factor_update_steps), ("inverse_update_steps", inverse_update_steps)):
            check_number(name_of_steps, steps, lambda n: n >= 1 and n == int(n), "a whole number of 1 or more")
        if kl_clip is not None and not callable(kl_clip):
            check_number("kl_clip", kl_clip, lambda k: k > 0, "a number above 0, a LearningRateSchedule, or None")
        super().__init__(_inner(learning_rate, momentum, inner), name)
        self.damping, self.factor_decay, self.kl_clip = damping, factor_decay, kl_clip
        self.factor_update_steps, self.inverse_update_steps = factor_update_steps, inverse_update_steps
        self._curvature: Any = None
        self._around: Any = None
        note_uses(self)

    def create_variables(self, variables: list[Any]) -> None:
        places = {id(unwrap(variable)): place for place, variable in enumerate(variables)}
        blocks = [block_of(layer, places) for layer in layers_of(self, variables)]
        curvature = Curvature(blocks, self.add_zeros)
        around = [each for each in alive(KerasLossScaleOptimizer) if any(one is self for one in nested(each))]
        # Functions hide them from what tracks variables and layers.
        self._curvature = lambda: curvature
        self._around = lambda: around
        covered = {place for block in blocks for place in (block.kernel, block.bias)}
        others = [variable_path(variable) for place, variable in enumerate(variables) if place not in covered]
        if others:
            _log.info("K-FAC leaves these to %s: %s.", type(self.inner_optimizer).__name__, ", ".join(others))

    def apply_local(self, gradients: list[Any], variables: list[Any]) -> None:
        self.apply_reduced(reduce_to_owners(gradients, variables), variables)

    def apply_reduced(self, sums: list[Any], variables: list[Any]) -> None:
        given = {self.index_of(variable): merge_duplicates(total) for total, variable in zip(sums, variables, strict=True)}
        context = tf.distribute.get_replica_context()
        context.merge_call(lambda distribution: self._learn(distribution, given.keys()))
        new, agreement = self._curvature().multiply(given)
        total = context.merge_call(sum_over_owners, args=(agreement,))
        scale = 1.0 if self.kl_clip is None else self._clipping(total)
        for block, matrix in new.items():
            for index, value in zip((block.kernel, block.bias), block.split(matrix, scale), strict=False):
                if index in given:
                    given[index] = tf.cast(value, given[index].dtype)
        apply_reduced(self.inner_optimizer, list(given.values()), variables)

    def _learn(self, distribution: Any, given: Collection[int]) -> None:
        """Updates factors and inverses where they are due; called once, outside of the replicas."""
        call = current_call()
        if call is not None:
            check_compatible({Feature.XLA: is_jit_compiled(call.model), Feature.KFAC: True})
            _check_losses(call.model)
        around = self._around() if call is None else optimizers_of(call.model)
        scale = scale_around(self, around)
        divisor = 1.0 if scale is None else first_copy(scale).read_value()
        damping = self._now(self.damping)
        every_steps = self.factor_update_steps, self.inverse_update_steps
        self._curvature().learn(distribution, given, every_steps, self.factor_decay, damping, divisor)

    def _clipping(self, agreement: Any) -> Any:
        rate = tf.cast(unwrap(self.learning_rate), tf.float32)
        return tf.minimum(1.0, tf.sqrt(tf.math.divide_no_nan(self._now(self.kl_clip), rate**2 * tf.abs(agreement))))

    def _now(self, setting: Any) -> Any:
        """A number, or what a schedule says in this step."""
        step = first_copy(unwrap(self.iterations)).read_value()
        return tf.cast(setting(step) if callable(setting) else setting, tf.float32)

    def get_config(self) -> dict[str, Any]:
        names = ("factor_decay", "factor_update_steps", "inverse_update_steps", *_SCHEDULED)
        settings, serialize = {name: getattr(self, name) for name in names}, keras.optimizers.schedules.serialize
        return {**super().get_config(), **{name: serialize(v) if callable(v) else v for name, v in settings.items()}}

    @classmethod
    def from_config(cls, config: dict[str, Any], custom_objects: Any = None) -> Any:
        config = dict(config)
        for name in _SCHEDULED:
            if isinstance(config[name], dict):
                config[name] = keras.optimizers.schedules.deserialize(config[name], custom_objects)
        return cls(inner=deserialize(config.pop("optimizer"), custom_objects), **config)


def _check_losses(model: Any) -> None:
    for loss in tf.nest.flatten(getattr(model, "loss", None)):
        if str(getattr(loss, "reduction", "")).lower() == "sum":
            raise ValueError(
                "K-FAC takes the loss for a mean over the rows of a batch, and looks at what each row has of it: leave out "
                "`reduction`, and multiply the learning rate by the batch size. Received: reduction='sum' of "
                f"{type(loss).__name__}."
            )


def _inner(learning_rate: Any, momentum: float | None, inner: Any) -> Any:
    if inner is None:
        return keras.optimizers.SGD(0.1 if learning_rate is None else learning_rate, momentum=0.9 if momentum is None else momentum)
    if learning_rate is not None or momentum is not None:
        raise ValueError(
            "`learning_rate` and `momentum` are those of SGD; give `inner` its own. Received: "
            f"learning_rate={learning_rate}, momentum={momentum}, inner={type(inner).__name__}."
        )
    reasons = {
        "it is one already": any(hasattr(each, "sees_layers") for each in nested(inner)),
        "it clips, which `kl_clip` is for": clips(inner),
        "accumulation goes around: GradientAccumulation(KFAC(...), steps)": accumulates(inner),
        "it sums itself": wants_local(inner),
        "loss scaling goes around: LossScaleOptimizer(KFAC(...))": scales_loss(inner),
    }
    check_optimizer(inner, "KFAC", reasons)
    return inner
