"""Makes a Keras optimizer reduce its gradients over all ranks.

The optimizer's class is replaced by a subclass, so that a copy made from its class or config also
reduces. Keras saves the subclass under the original class's name, so a saved model loads without
tfdist.

The all-reduce runs in the outermost optimizer, even if that is a `LossScaleOptimizer` that
`compile` has added. Loss scaling must see the same gradients on all ranks, or only some would skip
a step.
"""

from __future__ import annotations

import contextlib
import contextvars
import dataclasses
import functools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import cast

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.capabilities import clips
from tfdist._compat.optimizers.interception import (
    build_early,
    intercepted,
    InterceptionInfo,
    interceptor_within,
    is_optimizer,
    loss_scale_classes,
    name_of_apply,
    subclass_saved_as,
    unconverted,
    Update,
)
from tfdist._compat.optimizers.learning_rate import count_variable
from tfdist._compat.optimizers.nested import innermost, nested
from tfdist._compat.patches import Patch, patch
from tfdist.arguments import check_number
from tfdist.attached import Field, Record
from tfdist.errors import ArgumentTypeError, InvalidArgumentError, UnsupportedError
from tfdist.horovod.accumulation import Accumulator
from tfdist.horovod.agreement import patch_fit_comparison
from tfdist.horovod.gradients import GradientReducer, Gradients
from tfdist.horovod.local_variables import LocalVariables

_is_reduced = contextvars.ContextVar("tfdist_outer_optimizer_has_reduced", default=False)
_is_minimizing = contextvars.ContextVar("tfdist_update_follows", default=False)
_NEED_A_STRATEGY = ("DGC", "KFAC")
_Pairs = Sequence[tuple[tf.Tensor, tf.Variable]]


class _ClassInfo(Record):
    """What tfdist attaches to an optimizer's class: whether the class reduces gradients."""

    is_distributed = Field[bool](False)


@dataclasses.dataclass(frozen=True)
class _Settings:
    """The arguments of `DistributedOptimizer`, which the copies of an optimizer share."""

    reducer: GradientReducer
    passes: int
    averages_passes: bool


class _Distribution:
    """What a distributed optimizer does before its update."""

    def __init__(self, settings: _Settings) -> None:
        self.settings = settings
        self.local = LocalVariables()
        self._accumulators: dict[tuple[int, ...], Accumulator] = {}

    def __call__(self, call: Update) -> object:
        optimizer, gradients, variables = call.optimizer, call.gradients, call.variables
        settings = self.settings

        def update(own: Gradients) -> object:
            reduced = settings.reducer.for_update(
                own, variables, self.local, is_clipped=clips(optimizer)
            )
            with _setting(_is_reduced):
                return call.apply(reduced)

        if settings.passes == 1:
            return update(gradients)
        key = tuple(map(id, variables))
        if key not in self._accumulators:
            self._accumulators[key] = Accumulator(
                gradients, variables, settings.passes, averages=settings.averages_passes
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
    """Makes an optimizer, and those that are created from its class, reduce their gradients."""
    _distribute(optimizer, _Settings(reducer, passes, averages_passes))


def _distribute(optimizer: keras.optimizers.Optimizer, settings: _Settings) -> None:
    _attach(optimizer, settings)
    _patch_loss_scaling()
    patch_fit_comparison()
    object.__setattr__(optimizer, "__class__", _distributed_class(type(optimizer), settings))


def _attach(optimizer: keras.optimizers.Optimizer, settings: _Settings) -> None:
    passes = settings.passes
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
    InterceptionInfo(optimizer).interceptor = _Distribution(settings)


def _distributed_class(base: type[keras.optimizers.Optimizer], settings: _Settings) -> type:
    @functools.wraps(base.__init__)
    def initialize(self: keras.optimizers.Optimizer, *args: object, **kwargs: object) -> None:
        base.__init__(self, *args, **kwargs)
        _attach(self, settings)

    reduce_base: Callable[..., Iterable[object]] = base.__reduce__

    def reduce(self: keras.optimizers.Optimizer) -> tuple[object, ...]:
        return _restore, (*reduce_base(self), settings)

    methods: dict[str, Callable[..., object]] = {"__init__": initialize}
    if reduce_base is not object.__reduce__:  # Keras 3's `deepcopy` saves and loads
        methods["__reduce__"] = reduce
    if not _ClassInfo(base).is_distributed:
        methods |= _replacements(base)
        methods["register_local_var"] = _register_local_var
        if hasattr(base, "compute_gradients"):
            methods["compute_gradients"] = _with_reduced_results(base.compute_gradients)
    cls = subclass_saved_as(base, methods)
    _ClassInfo(cls).is_distributed = True
    return cls


def _register_local_var(self: keras.optimizers.Optimizer, var: tf.Variable) -> None:
    """Leaves a variable's gradient out of the all-reduce.

    With `scale_local_gradients`, the gradient is still divided by the number of ranks.
    """
    cast(_Distribution, InterceptionInfo(self).interceptor).local.add(var)


def _restore(
    load: Callable[..., keras.optimizers.Optimizer], args: Sequence[object], settings: _Settings
) -> keras.optimizers.Optimizer:
    optimizer = load(*args)
    _distribute(optimizer, settings)
    return optimizer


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
    name = name_of_apply()
    methods = {name: unconverted(intercepted(getattr(cls, name), _reduce_and_apply))}
    if hasattr(cls, "minimize"):
        minimize = _setting(_is_minimizing)(cls.minimize)
        methods["minimize"] = unconverted(minimize)
    return methods


def _reduce_and_apply(update: Update) -> object:
    interceptor = interceptor_within(update.optimizer)
    # Without variables there is nothing to reduce, and Keras explains any mistake.
    if interceptor is None or _is_reduced.get() or not update.variables:
        return update.apply(update.gradients)
    return interceptor(update)


def _with_reduced_results(original: Callable[..., _Pairs]) -> Callable[..., object]:
    """Wraps Keras 2's `compute_gradients`, so that it returns reduced gradients.

    A script may clip these gradients before it applies them, and expects them to be reduced
    already.
    """

    def compute_gradients(
        self: keras.optimizers.Optimizer, *args: object, **kwargs: object
    ) -> _Pairs:
        pairs = original(self, *args, **kwargs)
        distribution = InterceptionInfo(self).interceptor
        if not isinstance(distribution, _Distribution) or _is_minimizing.get():
            return pairs
        settings = distribution.settings
        if settings.passes > 1:
            raise InvalidArgumentError(
                "`compute_gradients` has no reduced gradients to return while they accumulate. Use "
                "`minimize`, and clip with the optimizer's arguments.",
                backward_passes_per_step=settings.passes,
            )
        gradients, variables = zip(*pairs, strict=True)
        reduced = settings.reducer.for_script(gradients, variables, distribution.local)
        return list(zip(reduced, variables, strict=True))

    return unconverted(compute_gradients)


@contextlib.contextmanager
def _setting(flag: contextvars.ContextVar[bool]) -> Iterator[None]:
    token = flag.set(True)
    try:
        yield
    finally:
        flag.reset(token)
