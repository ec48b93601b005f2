"""Makes a Keras optimizer reduce its gradients over all ranks.

The method is replaced on the instance, whose class stays, so a saved model loads without tfdist.
The all-reduce runs in the outermost optimizer, even if `compile` adds that one: loss scaling must
see the same gradients on all ranks, or only some would skip a step.
"""

from __future__ import annotations

import contextlib
import contextvars
import types
from collections.abc import Callable, Iterator, Sequence

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.capabilities import clips
from tfdist._compat.optimizers.interception import (
    Apply,
    build_early,
    intercept,
    InterceptionInfo,
    interceptor_within,
    is_optimizer,
    loss_scale_classes,
    unconverted,
)
from tfdist._compat.optimizers.learning_rate import count_variable
from tfdist._compat.optimizers.nested import innermost, nested
from tfdist._compat.patches import Patch, patch
from tfdist.arguments import check_number
from tfdist.errors import ArgumentTypeError, InvalidArgumentError, UnsupportedError
from tfdist.horovod.accumulation import Accumulator
from tfdist.horovod.gradients import GradientReducer, Gradients

_is_reduced = contextvars.ContextVar("tfdist_outer_optimizer_has_reduced", default=False)
_is_minimizing = contextvars.ContextVar("tfdist_update_follows", default=False)
_NEED_A_STRATEGY = ("DGC", "KFAC")


class _Distribution:
    """What a distributed optimizer does before its update."""

    def __init__(self, reducer: GradientReducer, passes: int, *, averages_passes: bool) -> None:
        self.reducer = reducer
        self.passes = passes
        self._averages_passes = averages_passes
        self._accumulators: dict[tuple[int, ...], Accumulator] = {}

    def __call__(
        self,
        optimizer: keras.optimizers.Optimizer,
        gradients: Gradients,
        variables: list[tf.Variable],
        apply: Apply,
    ) -> object:
        def update(local: Gradients) -> object:
            reduced = self.reducer.for_update(local, variables, is_clipped=clips(optimizer))
            with _setting(_is_reduced):
                return apply(reduced)

        if self.passes == 1:
            return update(gradients)
        key = tuple(map(id, variables))
        if key not in self._accumulators:
            self._accumulators[key] = Accumulator(
                gradients, variables, self.passes, averages=self._averages_passes
            )
            # A branch cannot create variables, and the broadcast after the first batch needs them.
            build_early(optimizer, variables)
        # As in Horovod, `iterations` counts batches, and with it schedules do.
        count = count_variable(optimizer)
        self._accumulators[key].add(gradients, update, lambda: count.assign_add(1))
        return None


def distributed_copy(
    optimizer: keras.optimizers.Optimizer,
    reducer: GradientReducer,
    passes: int,
    *,
    averages_passes: bool,
) -> keras.optimizers.Optimizer:
    """Returns a new optimizer with the same settings, which reduces its gradients."""
    if not is_optimizer(optimizer):
        raise ArgumentTypeError(
            "Pass an optimizer of Keras, such as keras.optimizers.SGD(0.1).",
            optimizer=f"{type(optimizer).__module__}.{type(optimizer).__name__}",
        )
    check_number(
        "backward_passes_per_step", passes, lambda n: 1 <= n == int(n), "a positive integer"
    )
    classes = {type(part).__name__: type(part) for part in nested(optimizer)}
    schedule = getattr(innermost(optimizer), "_learning_rate", None)
    with keras.utils.custom_object_scope({**classes, type(schedule).__name__: type(schedule)}):
        copy = type(optimizer).from_config(optimizer.get_config())
    distribute(copy, reducer, int(passes), averages_passes=averages_passes)
    return copy


def distribute(
    optimizer: keras.optimizers.Optimizer,
    reducer: GradientReducer,
    passes: int = 1,
    *,
    averages_passes: bool = False,
) -> None:
    """Makes an optimizer reduce its gradients from now on."""
    for part in nested(optimizer):
        if type(part).__name__ in _NEED_A_STRATEGY:
            raise UnsupportedError(
                "This optimizer communicates by itself, and needs `tfdist.distribute()`.",
                optimizer=type(part).__name__,
            )
        # Keras 3, which alone has the second of these, bases both on its count of updates.
        if passes > 1 and hasattr(part, "gradient_accumulation_steps"):
            if part.use_ema or part.gradient_accumulation_steps:
                raise UnsupportedError(
                    "`backward_passes_per_step` cannot be combined with `use_ema` or "
                    "`gradient_accumulation_steps`. Accumulate with the latter alone.",
                    backward_passes_per_step=passes,
                )
    _patch_loss_scaling()
    InterceptionInfo(optimizer).interceptor = _Distribution(
        reducer, passes, averages_passes=averages_passes
    )
    for name, method in _replacements(type(optimizer)).items():
        object.__setattr__(optimizer, name, types.MethodType(method, optimizer))
    if hasattr(optimizer, "compute_gradients"):
        object.__setattr__(
            optimizer, "compute_gradients", types.MethodType(_compute_gradients, optimizer)
        )


@patch(
    "Keras wraps a Horovod script's optimizer in loss scaling, which would skip a step on the "
    "ranks whose own gradients overflow.",
    targets={
        "keras.optimizers.LossScaleOptimizer": ["apply"],
        "keras.src.mixed_precision.loss_scale_optimizer.LossScaleOptimizer": [
            "apply_gradients",
            "minimize",
        ],
        "keras.src.mixed_precision.loss_scale_optimizer.LossScaleOptimizerV3": [
            "apply_gradients",
            "minimize",
        ],
    },
)
def _patch_loss_scaling(patch: Patch) -> None:
    for cls in loss_scale_classes():
        for name, method in _replacements(cls).items():
            patch.set(cls, name, method)


def _replacements(cls: type) -> dict[str, Callable[..., object]]:
    methods = dict([intercept(cls, _reduce_and_apply)])
    if hasattr(cls, "minimize"):
        minimize = _setting(_is_minimizing)(cls.minimize)
        methods["minimize"] = unconverted(minimize)
    return methods


def _reduce_and_apply(
    optimizer: keras.optimizers.Optimizer,
    gradients: list[tf.Tensor],
    variables: list[tf.Variable],
    apply: Apply,
) -> object:
    interceptor = interceptor_within(optimizer)
    if interceptor is None or _is_reduced.get():
        return apply(gradients)
    return interceptor(optimizer, gradients, variables, apply)


@unconverted
def _compute_gradients(
    self: keras.optimizers.Optimizer, *args: object, **kwargs: object
) -> Sequence[tuple[tf.Tensor, tf.Variable]]:
    """On Keras 2, a script may clip these gradients itself, and expects them reduced."""
    pairs = type(self).compute_gradients(self, *args, **kwargs)
    distribution = InterceptionInfo(self).interceptor
    if not isinstance(distribution, _Distribution) or _is_minimizing.get():
        return pairs
    if distribution.passes > 1:
        raise InvalidArgumentError(
            "`compute_gradients` has no reduced gradients to return while they accumulate. Use "
            "`minimize`, and clip with the optimizer's arguments.",
            backward_passes_per_step=distribution.passes,
        )
    gradients, variables = zip(*pairs, strict=True)
    return list(zip(distribution.reducer.for_script(gradients, variables), variables, strict=True))


@contextlib.contextmanager
def _setting(flag: contextvars.ContextVar[bool]) -> Iterator[None]:
    token = flag.set(True)
    try:
        yield
    finally:
        flag.reset(token)
