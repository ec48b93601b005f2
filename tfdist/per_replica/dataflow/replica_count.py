"""`num_replicas_in_sync` as a number that can be recognized when it enters a tensor."""

import contextlib
import dataclasses
import functools
import operator
from collections.abc import Callable

import tensorflow as tf
from tensorflow.python.framework import constant_op

from tfdist._compat.patches import Patch, patch
from tfdist.per_replica.dataflow.dependence import Dependence
from tfdist.per_replica.dataflow.operations import label

Number = int | float


@dataclasses.dataclass(eq=False)
class CountRead:
    """One read of `num_replicas_in_sync` by the user's code.

    Python computes `1.0 / count` and `float(count)` without asking the count, so the result cannot
    be recognized. So a read without any tracked use may hide in any constant.
    """

    replicas: int
    on_product: Callable[[], None]
    has_tracked_use: bool = False


class _Tracked:
    """A number that is `factor` times what it would be in one process."""

    read: CountRead
    factor: float
    dtype: type  # Keras's operations ask for it, and do not know subclasses of Python's numbers

    def plain(self) -> Number:
        return self.dtype(self)

    def __reduce__(self) -> tuple[type, tuple[Number]]:
        return self.dtype, (self.plain(),)

    def _tracked_use(self) -> Number:
        self.read.has_tracked_use = True
        return self.plain()

    def _combine(
        self,
        function: Callable[[Number, Number], Number],
        other: Number,
        power: int,
        *,
        is_left: bool,
    ) -> Number:
        if not isinstance(other, int | float):
            return NotImplemented
        self.read.on_product()
        plain = other._tracked_use() if isinstance(other, _Tracked) else other
        result = (
            function(self._tracked_use(), plain)
            if is_left
            else function(plain, self._tracked_use())
        )
        if power == 1 and isinstance(result, int):
            # An integer multiple, such as a global batch size, is an ordinary constant, so it is
            # not tracked.
            return result
        return _track(result, self.read, self.factor**power)

    def __mul__(self, other: Number) -> Number:
        return self._combine(operator.mul, other, 1, is_left=True)

    __rmul__ = __mul__

    def __truediv__(self, other: Number) -> Number:
        return self._combine(operator.truediv, other, 1, is_left=True)

    def __rtruediv__(self, other: Number) -> Number:
        return self._combine(operator.truediv, other, -1, is_left=False)

    def __rfloordiv__(self, other: Number) -> Number:
        return self._combine(operator.floordiv, other, -1, is_left=False)

    def __gt__(self, other: Number) -> bool:
        return self._tracked_use() > other

    def __eq__(self, other: object) -> bool:
        return self._tracked_use() == other

    def __hash__(self) -> int:
        return hash(self.plain())

    def __format__(self, spec: str) -> str:
        return format(self._tracked_use(), spec)

    def __repr__(self) -> str:
        return repr(self._tracked_use())


class _TrackedInt(_Tracked, int):  # type: ignore[misc]
    dtype = int


class _TrackedFloat(_Tracked, float):
    dtype = float


def _track(value: Number, read: CountRead, factor: float) -> Number:
    tracked = _TrackedInt(value) if isinstance(value, int) else _TrackedFloat(value)
    tracked.read, tracked.factor = read, factor
    return tracked


def as_tensor(number: object, dtype: tf.DType) -> object:
    """Converts a number derived from the replica count to a tracked tensor; leaves others alone."""
    return (
        tf.convert_to_tensor(number, dtype_hint=dtype) if isinstance(number, _Tracked) else number
    )


def is_tracked(value: object) -> bool:
    """Returns whether a value is the number of replicas, or was derived from it."""
    return isinstance(value, _Tracked)


def is_replica_count(value: object, replicas: int) -> bool:
    """Returns whether a value is the number of replicas, as read from the strategy."""
    return isinstance(value, _TrackedInt) and value.plain() == replicas


def replica_count(read: CountRead) -> int:
    """The number of replicas, which behaves as any other `int`."""
    _label_constants()
    return _track(read.replicas, read, read.replicas)  # type: ignore[return-value]


@patch(
    "`__tf_tensor__` is not told which dtype is preferred.",
    targets={"tensorflow.python.framework.constant_op": ["_constant_impl"]},
)
def _label_constants(patch: Patch) -> None:
    """Labels the number of replicas in the function behind `tf.constant` and all conversions."""
    original = constant_op._constant_impl

    @functools.wraps(original)
    def constant(value: object, *args: object, **kwargs: object) -> tf.Tensor:
        if not isinstance(value, _Tracked):
            return original(value, *args, **kwargs)
        # Eager operations outside of a step are not recorded, so the label may be lost there.
        is_followed = not tf.executing_eagerly() or (
            tf.distribute.has_strategy() and not tf.distribute.in_cross_replica_context()
        )
        tensor = original(value._tracked_use() if is_followed else value.plain(), *args, **kwargs)
        label(tensor, Dependence(factor=value.factor))
        return tensor

    patch.set(constant_op, "_constant_impl", constant)
    with contextlib.suppress(ImportError):
        import yaml

        # A configuration that holds the number must stay writable.
        for dumper in (yaml.SafeDumper, yaml.Dumper):
            dumper.add_multi_representer(
                _Tracked, lambda self, number: self.represent_data(number.plain())
            )
