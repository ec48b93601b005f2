"""Follows `num_replicas_in_sync` from where a script reads it, outside of its steps.

Inside a step that describes the global batch the count is 1, so a count from outside would scale
its loss wrongly. The script gets a number that refuses to be used there. Python computes
`1.0 / count` without asking that number, so `tfdist.step.global_batch.local_constants` also looks
for such values.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import operator
import sys
from collections.abc import Callable, Sequence
from types import FrameType
from typing import NamedTuple

import tensorflow as tf
from tensorflow.python.framework import constant_op

from tfdist._compat.patches import Patch, patch
from tfdist.graph.user_code import is_library_module
from tfdist.step.global_batch.replica_api import is_only_replica
from tfdist.step.refusals import written_for_replicas
from tfdist.step.replicas import current_step

Number = int | float
_MAX_READS = 64  # a callback may read the count in every step


class CountUse(NamedTuple):
    """What a script has done with the number of replicas, outside of its steps.

    Attributes:
        replicas: The number that it has read; 0 if it has not.
        is_hidden: Whether one read had no visible use, as in `1.0 / count`.
    """

    replicas: int = 0
    is_hidden: bool = False


@dataclasses.dataclass(eq=False)
class _Read:
    is_used: bool = False


class ReplicaCountReads:
    """The reads of the number of replicas by the user's code.

    Attributes:
        is_read_in_step: Whether a step that describes the global batch has read it.
        agreed: What any rank had done with the number when the running Keras method began.
    """

    def __init__(self) -> None:
        self.is_read_in_step = False
        self.agreed = CountUse()
        self._replicas = 0
        self._reads: list[_Read] = []

    def read(self, replicas: int) -> int:
        """Records that the script has read `num_replicas_in_sync` outside of a step.

        Returns `replicas` as a subclass of `int` that records whether the script uses it. Inside a
        step that describes the global batch, the number raises an error if the script multiplies or
        divides by it, or converts it to a tensor.
        """
        _patch_constants()
        self._replicas = replicas
        unused = [read for read in self._reads if not read.is_used]
        self._reads = [*unused[:_MAX_READS], _Read()]
        return _tracked(replicas, self._reads[-1])  # type: ignore[return-value]

    @property
    def own(self) -> CountUse:
        return CountUse(self._replicas, not all(read.is_used for read in self._reads))

    def agree(self, gather: Callable[[int], Sequence[int]]) -> None:
        """Sets `agreed` from the uses of the number on all ranks; `gather` is a collective.

        The uses may differ, since often only one rank prints the number.
        """
        replicas, is_hidden = divmod(max(gather(2 * self.own.replicas + self.own.is_hidden)), 2)
        self.agreed = CountUse(replicas, bool(is_hidden))


def is_read_by_user() -> bool:
    """Returns whether the user's code is reading `num_replicas_in_sync`, and not a library."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code.co_name.endswith("num_replicas_in_sync"):
        frame = frame.f_back
    return frame is not None and not is_library_module(frame.f_globals.get("__name__", ""))


class _Tracked:
    """The number of replicas, or a quotient by it."""

    read: _Read
    dtype: type  # Keras's operations ask for it, and do not know subclasses of Python's numbers

    def plain(self) -> Number:
        return self.dtype(self)

    def __reduce__(self) -> tuple[type, tuple[Number]]:
        return self.dtype, (self.plain(),)

    def _shown(self) -> Number:
        self.read.is_used = True
        return self.plain()

    def _operand(self) -> Number:
        if is_only_replica():
            raise written_for_replicas(
                current_step().name,
                "computes with a num_replicas_in_sync that was read before the step",
                "Read it within the step, where it is 1",
            )
        return self._shown()

    def __mul__(self, other: Number) -> Number:
        # A multiple, such as a global batch size or a learning rate, is an ordinary number.
        return self._operand() * other if isinstance(other, int | float) else NotImplemented

    __rmul__ = __mul__

    def _divide(self, divide: Callable[[Number, Number], Number], dividend: Number) -> Number:
        if not isinstance(dividend, int | float):
            return NotImplemented
        return _tracked(divide(dividend, self._operand()), self.read)

    def __rtruediv__(self, other: Number) -> Number:
        return self._divide(operator.truediv, other)

    def __rfloordiv__(self, other: Number) -> Number:
        return self._divide(operator.floordiv, other)

    def __gt__(self, other: Number) -> bool:
        return self._shown() > other

    def __eq__(self, other: object) -> bool:
        return self._shown() == other

    def __hash__(self) -> int:
        return hash(self.plain())

    def __format__(self, spec: str) -> str:
        return format(self._shown(), spec)

    def __repr__(self) -> str:
        return repr(self._shown())


class _TrackedInt(_Tracked, int):  # type: ignore[misc]
    dtype = int


class _TrackedFloat(_Tracked, float):
    dtype = float


def _tracked(value: Number, read: _Read) -> Number:
    tracked = _TrackedInt(value) if isinstance(value, int) else _TrackedFloat(value)
    tracked.read = read
    return tracked


@patch(
    "`__tf_tensor__` is not told which dtype is preferred.",
    targets={"tensorflow.python.framework.constant_op": ["_constant_impl"]},
)
def _patch_constants(patch: Patch) -> None:
    """Detects when the number of replicas becomes a tensor, by `tf.constant` or a conversion."""
    original = constant_op._constant_impl

    @functools.wraps(original)
    def constant(value: object, *args: object, **kwargs: object) -> tf.Tensor:
        if isinstance(value, _Tracked):
            # A tensor that is made outside of the step hides the count from it.
            value = value._operand() if is_only_replica() else value.plain()
        return original(value, *args, **kwargs)

    patch.set(constant_op, "_constant_impl", constant)
    with contextlib.suppress(ImportError):
        import yaml

        # A configuration that holds the number must stay writable.
        for dumper in (yaml.SafeDumper, yaml.Dumper):
            dumper.add_multi_representer(
                _Tracked, lambda self, number: self.represent_data(number.plain())
            )
