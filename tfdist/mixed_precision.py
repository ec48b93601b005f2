"""Mixed precision: the global policy, and dynamic loss scaling on which all replicas agree."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import numpy as np
import tensorflow as tf
from tensorflow.python.distribute import distribute_utils

from tfdist._compat.behavior import keras_behavior
from tfdist._compat.calls import current_call
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.applying import apply_local, apply_reduced
from tfdist._compat.optimizers.bases import KerasLossScaleOptimizer
from tfdist._compat.optimizers.capabilities import accumulates, scales_loss, wants_local
from tfdist._compat.optimizers.interception import check_wrappable
from tfdist._compat.optimizers.slots import with_added_slots
from tfdist._compat.updates import has_scale_variable, loss_scale_arguments
from tfdist._compat.variables import copies, first_copy, internal
from tfdist.arguments import check_known, check_number
from tfdist.comm.process_group import group_of, is_ours
from tfdist.comm.reducers.packing import join
from tfdist.comm.tensors import Gradient, size_bytes
from tfdist.compatibility import Feature
from tfdist.errors import UnsupportedError
from tfdist.integration.optimizers.accumulation import checking_updates
from tfdist.integration.optimizers.loss_scale import BaseLossScaleOptimizer
from tfdist.integration.optimizers.reduction import all_reduce_gradients
from tfdist.step.features import pipeline_features
from tfdist.step.mirrored_cond import mirrored_cond
from tfdist.step.runner import runner_of
from tfdist.xla.scopes import is_compiled_for_gpus, outside_xla

_Step = Callable[[list[Gradient]], None]
_SMALL_BYTES = 2**20


def set_global_policy(policy: str) -> None:
    """Sets the dtype policy of the layers that are created from now on.

    Under a mixed policy, layers compute in half precision and keep float32 weights.

    With "mixed_float16", `compile` wraps the optimizer in a `LossScaleOptimizer`. "mixed_bfloat16"
    has the range of float32 and needs no loss scaling.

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


class _DefaultScale(float):
    """A lower bound that the caller did not choose, so that `initial_scale` may lower it."""


_DEFAULT_MIN_SCALE = _DefaultScale(1.0)


@keras.saving.register_keras_serializable(package="tfdist")
class LossScaleOptimizer(BaseLossScaleOptimizer):
    """Dynamic loss scaling, which keeps small gradients from underflowing in half precision.

    ```
    G = sum over replicas of the gradient of (S * loss)
    if G is finite:   step with G / S; after `dynamic_growth_steps` of these, S = 2 * S
    else:             no step; S = max(S / 2, min_scale)
    ```

    S is the loss scale. All replicas of all ranks skip a step together, whereas Keras 3's own class
    checks only the first replica's gradients and lets an infinity on another replica reach the
    weights.

    Some inner optimizers do not all-reduce every batch (`DGC`, accumulation). The replicas then
    all-reduce a flag that says whether their gradients are finite, and a skipped step leaves the
    inner optimizer's state unchanged.

    With `BoundedStaleness`, a gradient that was computed before S was last halved does not halve S
    again. If `BoundedStaleness` is combined with accumulation, G covers all batches of an update,
    and these batches count as one step.

    Args:
        inner_optimizer: Any Keras optimizer.
        initial_scale: The initial S, above 0. Defaults to 2^15.
        dynamic_growth_steps: The number of finite steps after which S is doubled. Defaults to 2000.
        min_scale: The lower bound of S. Defaults to 1, or to a lower `initial_scale`.
        max_skipped_steps: After this many consecutive skipped steps, `fit` fails on every rank.
            Defaults to 50.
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

    _is_taken_over = False

    def __init__(
        self,
        inner_optimizer: keras.optimizers.Optimizer,
        initial_scale: float = 2.0**15,
        dynamic_growth_steps: int = 2000,
        *,
        min_scale: float = _DEFAULT_MIN_SCALE,
        max_skipped_steps: int = 50,
        name: str | None = None,
    ) -> None:
        check_number("initial_scale", initial_scale, lambda s: s > 0, "a number above 0")
        check_number(
            "dynamic_growth_steps",
            dynamic_growth_steps,
            lambda n: n >= 1,
            "an integer of 1 or more",
        )
        check_number("min_scale", min_scale, lambda s: s > 0, "a number above 0")
        check_number(
            "max_skipped_steps", max_skipped_steps, lambda n: n >= 1, "an integer of 1 or more"
        )
        check_wrappable(inner_optimizer)
        if scales_loss(inner_optimizer):
            raise UnsupportedError(
                "`inner_optimizer` already scales the loss: remove its LossScaleOptimizer or "
                "`loss_scale_factor`.",
                inner_optimizer=type(inner_optimizer).__name__,
            )
        settings = loss_scale_arguments(initial_scale, dynamic_growth_steps, name)
        super().__init__(inner_optimizer, **settings)
        self._set_limits(min_scale, max_skipped_steps)

    @classmethod
    def take_over(cls, optimizer: keras.optimizers.Optimizer) -> None:
        """Converts Keras's `LossScaleOptimizer` to this class in place, keeping its scale."""
        optimizer.__class__ = cls
        optimizer._is_taken_over = True
        optimizer._set_limits(_DEFAULT_MIN_SCALE, 50)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        # Keras saves this attribute. A script that used Keras's class must load without tfdist.
        return KerasLossScaleOptimizer if self._is_taken_over else type(self)

    @property
    def scale(self) -> float:
        """The current loss scale."""
        is_built = has_scale_variable(self)
        return float(self.scale_variable.numpy() if is_built else self.initial_scale)

    def scaled_step(
        self, gradients: list[Gradient], variables: list[tf.Variable], *, summed: bool
    ) -> None:
        local = wants_local(self.inner_optimizer) and not summed
        strategy = tf.distribute.get_strategy()
        # In a local step, the sync policy may delay the gradients or add to them.
        in_local_step = is_ours(strategy) and group_of(strategy).in_local_step
        if in_local_step:
            gradients = [self.unscale(gradient) for gradient in gradients]
        apply = apply_local if local else apply_reduced

        def step(values: list[Gradient]) -> None:
            if not in_local_step:
                values = [self.unscale(value) for value in values]
            apply(self.inner_optimizer, values, variables)

        if (
            local
            and in_local_step
            and Feature.STALE_GRADIENTS in runner_of(strategy).features
            and accumulates(self)
        ):
            # Ranks would wait in every batch to agree on skipping it.
            with checking_updates(self._step_if_finite):
                step(gradients)
        else:
            self._step_if_finite(gradients, variables, step, local=local, summed=summed)

    def _step_if_finite(
        self,
        gradients: list[Gradient],
        variables: list[tf.Variable],
        step: _Step,
        *,
        local: bool = False,
        summed: bool = False,
    ) -> None:
        strategy = tf.distribute.get_strategy()
        in_local_step = is_ours(strategy) and group_of(strategy).in_local_step
        staleness = runner_of(strategy).sync.staleness if in_local_step else 0
        values = gradients
        if not (local or summed):
            values = all_reduce_gradients(gradients, variables)

        context = tf.distribute.get_replica_context()
        if local:
            # Unreduced gradients differ, so count the replicas that have overflowed.
            flag = context.all_reduce("SUM", 1.0 - _finite(gradients))
        else:
            flag = tf.zeros([])

        # The stages of an asynchronous pipeline share one count of accumulated batches, so a
        # skipped one must add zeros.
        adds_zeros = False
        if local and accumulates(self):
            model = getattr(current_call(), "model", None)
            adds_zeros = bool(pipeline_features(model).get(Feature.ASYNC_PIPELINE))

        def decide(
            distribution: tf.distribute.Strategy, values: list[Gradient], flag: tf.Tensor
        ) -> None:
            first = [distribution.experimental_local_results(value)[0] for value in values]
            total = distribution.experimental_local_results(flag)[0]
            if local and in_local_step:
                total = runner_of(strategy).sync.sum_over_peers(total)
            # The decision is part of each GPU's program, unless the update has to communicate.
            is_in_program = is_compiled_for_gpus() and not local
            if is_in_program:
                decisions = _are_finite_on_devices(distribution, values)
            else:
                decisions = [total < 0.5 if local else _finite(first) > 0.5]
            good = decisions[0]
            scale = self.scale_variable.read_value()
            if adds_zeros:
                masked = [tf.where(good, value, tf.zeros_like(value)) for value in first]
                distribution.extended.call_for_each_replica(step, args=(masked,))
            if_good: _Step = (lambda _: None) if adds_zeros else step

            def skip() -> None:
                self._skip(staleness)
                if not is_in_program:
                    self._check_skipped()

            mirrored_cond(decisions, lambda: self._apply_step(distribution, values, if_good), skip)
            if is_in_program:  # an assertion in a branch would keep it out of XLA
                self._check_skipped()
            # Residuals carry the loss scale, unless gradients were unscaled before the all-reduce.
            if keras_behavior().applies_scaled_gradients and not (local or in_local_step):
                runner_of(distribution).rescale_residuals(self.scale_variable.read_value() / scale)

        context.merge_call(decide, args=(values, flag))

    def load_own_variables(self, store: Mapping[str, np.ndarray]) -> None:
        super().load_own_variables(with_added_slots(self, store))

    def get_config(self) -> dict[str, object]:
        config = super().get_config()
        config.pop("dynamic", None)
        if self._is_taken_over:
            return config
        return {
            **config,
            "min_scale": self._min_scale,
            "max_skipped_steps": self._max_skipped_steps,
        }

    def _set_limits(self, min_scale: float, max_skipped_steps: int) -> None:
        # The default bound must not make an overflow raise a scale that starts below it.
        if min_scale is _DEFAULT_MIN_SCALE:
            min_scale = min(float(min_scale), float(self.initial_scale))
        self._min_scale = min_scale
        self._max_skipped_steps = max_skipped_steps
        with tf.init_scope():
            skipped = tf.Variable(0, dtype=tf.int64, trainable=False, name="skipped_steps")
        # Saved files must match those of Keras's class, so a closure hides the counter from
        # variable tracking.
        self._skipped: Callable[[], tf.Variable] = lambda: first_copy(skipped)
        internal(skipped)

    def _apply_step(
        self, distribution: tf.distribute.Strategy, values: list[Gradient], step: _Step
    ) -> None:
        def grow(scale: tf.Variable, count: tf.Variable) -> None:
            steps = count.read_value() + 1
            grows = steps >= tf.cast(self.dynamic_growth_steps, steps.dtype)
            doubled = 2.0 * scale.read_value()
            scale.assign(tf.where(grows & tf.math.is_finite(doubled), doubled, scale.read_value()))
            count.assign(tf.where(grows, tf.zeros_like(steps), steps))

        distribution.extended.call_for_each_replica(step, args=(values,))
        self._update_scale(grow)
        self._skipped().assign(tf.zeros([], tf.int64))

    def _skip(self, staleness: int) -> None:
        # The count is negative while gradients of an earlier scale arrive, which say nothing about
        # the current one.
        def shrink(scale: tf.Variable, count: tf.Variable) -> None:
            steps = count.read_value()
            halved = tf.maximum(0.5 * scale.read_value(), self._min_scale)
            scale.assign(tf.where(steps >= 0, halved, scale.read_value()))
            count.assign(tf.where(steps >= 0, tf.constant(-staleness, steps.dtype), steps + 1))

        self._skipped().assign_add(tf.cast(self.good_steps.read_value() >= 0, tf.int64))
        self._update_scale(shrink)

    def _update_scale(self, update: Callable[[tf.Variable, tf.Variable], None]) -> None:
        """Calls `update(scale, count)` on the loss scale and on its step count.

        In a step that is compiled for GPUs, each device updates its own copies of the two
        variables, so that no value is sent between devices.
        """
        if not is_compiled_for_gpus():
            update(self.scale_variable, self.good_steps)
            return
        for scale, count in zip(copies(self.scale_variable), copies(self.good_steps), strict=True):
            with tf.device(scale.device):
                update(scale, count)

    def _check_skipped(self) -> None:
        skipped = self._skipped().read_value()
        message = (
            f"{self._max_skipped_steps} steps in a row were skipped: the gradient was not finite, "
            "at any loss scale. Look for NaN and infinity in the data of all ranks, and in the "
            "loss; then try a lower learning rate. (LossScaleOptimizer, "
            f"max_skipped_steps={self._max_skipped_steps})"
        )
        with outside_xla(), tf.device("CPU:0"):
            tf.raw_ops.Assert(condition=skipped < self._max_skipped_steps, data=[message])


def _are_finite_on_devices(
    distribution: tf.distribute.Strategy, gradients: list[Gradient]
) -> list[tf.Tensor]:
    """Returns, for each local replica, whether its copy of the reduced gradients is finite.

    The copies are equal bit for bit, so all replicas get the same answer.
    """
    decisions = []
    for replica, device in enumerate(distribution.extended.worker_devices):
        with tf.device(device):
            own = distribute_utils.select_replica(replica, gradients)
            decisions.append(_finite(_with_small_joined(own)) > 0.5)
    return decisions


def _with_small_joined(gradients: list[Gradient]) -> list[Gradient]:
    """Returns the gradients with the small ones joined into one tensor, to be checked at once.

    Checking each small gradient would take a kernel of its own, and the GPU would be idle while the
    host launches these kernels after the last all-reduce.
    """
    small: list[tf.Tensor] = []
    others: list[Gradient] = []
    # In the order of their buckets, XLA merges neighboring slices.
    for gradient in reversed(gradients):
        is_dense = isinstance(gradient, tf.Tensor) and gradient.dtype == tf.float32
        is_small = is_dense and 0 < size_bytes(gradient) <= _SMALL_BYTES
        (small if is_small else others).append(gradient)
    return [*others, join(small)] if small else others


def _finite(gradients: list[Gradient]) -> tf.Tensor:
    """Returns 1.0 if every element is finite, else 0.0."""
    values = [g.values if isinstance(g, tf.IndexedSlices) else g for g in gradients]
    are_finite = [tf.reduce_all(tf.math.is_finite(value)) for value in values]
    return tf.cast(tf.reduce_all(tf.stack(are_finite)), tf.float32)
