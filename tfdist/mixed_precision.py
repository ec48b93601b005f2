"""Mixed precision: the global policy, and dynamic loss scaling on which all replicas agree."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.applying import apply_local, apply_reduced
from tfdist._compat.optimizers.capabilities import scales_loss, wants_local
from tfdist._compat.optimizers.nested import inside
from tfdist._compat.optimizers.slots import with_added_slots
from tfdist._compat.variables import copies, optimizer_variables, unwrap
from tfdist.arguments import check_known, check_number
from tfdist.comm.tensors import Gradient
from tfdist.errors import UnsupportedError
from tfdist.integration.optimizers.loss_scale import BaseLossScaleOptimizer
from tfdist.integration.optimizers.reduction import all_reduce_gradients
from tfdist.step.runner import runner_of
from tfdist.xla.scopes import is_compiled, outside_xla


def set_global_policy(policy: str) -> None:
    """Sets the dtype policy: layers created from now on compute in half precision and keep float32 weights.

    With "mixed_float16", `compile` wraps the optimizer in a `LossScaleOptimizer`. "mixed_bfloat16" has the range of float32 and
    needs no loss scaling.

    Args:
        policy: "mixed_float16", "mixed_bfloat16" or "float32".

    Raises:
        InvalidArgumentError: If the policy is unknown.

    Example:
        >>> set_global_policy("mixed_bfloat16")
        >>> keras.layers.Dense(1).compute_dtype
        'bfloat16'
        >>> set_global_policy("float32")
    """
    check_known("policy", policy, ("float32", "mixed_float16", "mixed_bfloat16"))
    keras.mixed_precision.set_global_policy(policy)


@keras.saving.register_keras_serializable(package="tfdist")
class LossScaleOptimizer(BaseLossScaleOptimizer):
    """Dynamic loss scaling, which keeps small gradients from underflowing in half precision.

    ```
    G = sum over replicas of the gradient of (S * loss)
    every element of G is finite:     the optimizer's step with G / S;     after `dynamic_growth_steps` of these, S = 2 * S
    else:                             no step;                             S = max(S / 2, min_scale)
    ```

    All replicas of all ranks skip a step together. Keras 3 checks only the first replica's gradients, so an infinity on another
    replica reaches the weights. If the inner optimizer does not all-reduce every batch (`DGC`, accumulation), the replicas
    all-reduce a flag that says whether their gradients are finite, and a skipped step leaves no trace in its state.

    Args:
        inner_optimizer: Any Keras optimizer.
        initial_scale: The initial S, above 0. Defaults to 2^15.
        dynamic_growth_steps: The number of finite steps after which S is doubled. Defaults to 2000.
        min_scale: The lower bound of S. Defaults to 1.
        max_skipped_steps: After this many consecutive skipped steps, `fit` fails on every rank. Defaults to 50.
        name: The optimizer's name.

    Raises:
        ValueError: If a number is out of range, or the optimizer scales the loss already.
        tf.errors.InvalidArgumentError: In `fit`, after `max_skipped_steps`.

    Example:
        >>> optimizer = LossScaleOptimizer(keras.optimizers.SGD(1.0), initial_scale=4.0)
        >>> optimizer.scale
        4.0

    Reference:
        Micikevicius et al. 2017, arXiv 1710.03740, section 3.2.
    """

    def __init__(
        self,
        inner_optimizer: keras.optimizers.Optimizer,
        initial_scale: float = 2.0**15,
        dynamic_growth_steps: int = 2000,
        *,
        min_scale: float = 1.0,
        max_skipped_steps: int = 50,
        name: str | None = None,
    ) -> None:
        check_number("initial_scale", initial_scale, lambda s: s > 0, "a number above 0")
        check_number("dynamic_growth_steps", dynamic_growth_steps, lambda n: n >= 1, "an integer of 1 or more")
        check_number("min_scale", min_scale, lambda s: s > 0, "a number above 0")
        check_number("max_skipped_steps", max_skipped_steps, lambda n: n >= 1, "an integer of 1 or more")
        if scales_loss(inner_optimizer):
            raise UnsupportedError(
                "`inner_optimizer` already scales the loss: remove its LossScaleOptimizer or `loss_scale_factor`.",
                inner_optimizer=type(inner_optimizer).__name__,
            )
        settings = {"initial_scale": initial_scale, "dynamic_growth_steps": dynamic_growth_steps}
        super().__init__(inner_optimizer, **settings, **({"name": name} if KERAS_3 else {}))
        self._set_limits(min_scale, max_skipped_steps)

    @classmethod
    def take_over(cls, optimizer: keras.optimizers.Optimizer) -> None:
        """Converts Keras's own `LossScaleOptimizer` to this class in place, keeping its current scale."""
        optimizer.__class__ = cls
        optimizer._set_limits(1.0, 50)

    @property
    def scale(self) -> float:
        """The current loss scale."""
        is_built = not KERAS_3 or self.built
        return float(self.scale_variable.numpy() if is_built else self.initial_scale)

    def scaled_step(self, gradients: list[Gradient], variables: list[tf.Variable], *, summed: bool) -> None:
        local = wants_local(self.inner_optimizer) and not summed
        values = gradients if local or summed else all_reduce_gradients(gradients, variables)
        context = tf.distribute.get_replica_context()
        flag = context.all_reduce("SUM", 1.0 - _finite(gradients)) if local else tf.zeros([])

        def decide(distribution: tf.distribute.Strategy, values: list[Gradient], flag: tf.Tensor) -> None:
            first = [distribution.experimental_local_results(value)[0] for value in values]
            total = distribution.experimental_local_results(flag)[0]
            good = total < 0.5 if local else _finite(first) > 0.5
            scale = self.scale_variable.read_value()
            step = functools.partial(self._apply_step, distribution, values, variables, local)
            if not local and self._can_select(distribution, first):
                _keep_if(good, step, [*map(unwrap, variables), *optimizer_variables(self.inner_optimizer)])
                self._update_scale(good)
            else:
                tf.cond(good, lambda: (step(), self._update_scale(True))[1], lambda: self._update_scale(False))
            if KERAS_3:  # Keras 2 unscales gradients before the all-reduce
                runner_of(distribution).rescale_residuals(self.scale_variable.read_value() / scale)

        context.merge_call(decide, args=(values, flag))

    def load_own_variables(self, store: Mapping[str, np.ndarray]) -> None:
        super().load_own_variables(with_added_slots(self, store))

    def get_config(self) -> dict[str, object]:
        config = super().get_config()
        config.pop("dynamic", None)
        return {**config, "min_scale": self._min_scale, "max_skipped_steps": self._max_skipped_steps}

    def _set_limits(self, min_scale: float, max_skipped_steps: int) -> None:
        self._min_scale, self._max_skipped_steps = min_scale, max_skipped_steps
        with tf.init_scope():
            skipped = tf.Variable(0, dtype=tf.int64, trainable=False, name="skipped_steps")
        # A closure hides it from variable tracking, so that saved files match those of Keras's class.
        self._skipped: Callable[[], tf.Variable] = lambda: skipped

    def _can_select(self, distribution: tf.distribute.Strategy, gradients: list[Gradient]) -> bool:
        """Whether to skip a step by selecting the old values, which saves a GPU's wait for the host.

        All that the step changes must be known, and XLA must fuse the selection: else it copies the weights and all slots.
        """
        if not (KERAS_3 and is_compiled()) or any(isinstance(gradient, tf.IndexedSlices) for gradient in gradients):
            return False
        runner, inner = runner_of(distribution), self.inner_optimizer
        is_known = type(inner).__module__.startswith("keras.") and not inside(inner) and inner.built and not inner.use_ema
        return is_known and bool(runner.group.device) and not runner.updater.is_partitioned and not runner.options.is_pipeline

    def _apply_step(
        self, distribution: tf.distribute.Strategy, values: list[Gradient], variables: list[tf.Variable], local: bool
    ) -> None:
        apply = apply_local if local else apply_reduced

        def step(values: list[Gradient]) -> None:
            apply(self.inner_optimizer, [self.unscale(value) for value in values], variables)

        distribution.extended.call_for_each_replica(step, args=(values,))

    def _update_scale(self, good: bool | tf.Tensor) -> tf.Tensor:
        def choose(if_good: tf.Tensor, otherwise: tf.Tensor) -> tf.Tensor:
            return (if_good if good else otherwise) if isinstance(good, bool) else tf.where(good, if_good, otherwise)

        scale, steps = self.scale_variable.read_value(), self.good_steps.read_value() + 1
        grows = steps >= tf.cast(self.dynamic_growth_steps, steps.dtype)
        grown, zero = tf.where(grows & tf.math.is_finite(2.0 * scale), 2.0 * scale, scale), tf.zeros_like(steps)
        self.scale_variable.assign(choose(grown, tf.maximum(0.5 * scale, self._min_scale)))
        self.good_steps.assign(choose(tf.where(grows, zero, steps), zero))
        skipped = choose(tf.zeros([], tf.int64), self._skipped().read_value() + 1)
        self._skipped().assign(skipped)
        if good is not True:
            self._check_skipped(skipped)
        return tf.zeros([])

    def _check_skipped(self, skipped: tf.Tensor) -> None:
        with outside_xla():
            tf.debugging.assert_less(
                skipped,
                tf.constant(self._max_skipped_steps, tf.int64),
                f"{self._max_skipped_steps} steps in a row were skipped: the gradient was not finite, at any loss scale. Look "
                "for NaN and infinity in the data of all ranks, and in the loss; then try a lower learning rate. "
                f"(LossScaleOptimizer, max_skipped_steps={self._max_skipped_steps})",
            )


def _keep_if(good: tf.Tensor, step: Callable[[], None], variables: list[tf.Variable]) -> None:
    """Takes a step, and puts back the values of its variables unless it was good."""
    changed = [copy for variable in variables for copy in copies(variable)]
    with tf.control_dependencies([good]):  # keeps the reads in the update's compiled segment
        before = [tf.raw_ops.ReadVariableOp(resource=copy.handle, dtype=copy.dtype) for copy in changed]
    step()
    for copy, old in zip(changed, before, strict=True):
        with tf.device(copy.device):
            copy.assign(tf.where(good, copy, old))


def _finite(gradients: list[Gradient]) -> tf.Tensor:
    """1.0 if every element is finite, else 0.0."""
    values = [g.values if isinstance(g, tf.IndexedSlices) else g for g in gradients]
    each = [tf.reduce_all(tf.math.is_finite(value)) for value in values]
    return tf.cast(tf.reduce_all(tf.stack(each)), tf.float32)
