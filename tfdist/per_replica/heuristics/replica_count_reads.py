"""Tracks where user code reads `num_replicas_in_sync`."""

import enum
import sys
import weakref
from collections.abc import Callable, Sequence
from types import FrameType
from typing import Literal

from tfdist.graph.user_code import is_library_module
from tfdist.per_replica.dataflow.replica_count import CountRead, replica_count

_LIMIT = 64  # a callback may read it in every step


def user_frame() -> FrameType | None:
    """Returns the frame that is reading `num_replicas_in_sync`, unless it is that of a library."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code.co_name.endswith("num_replicas_in_sync"):
        frame = frame.f_back
    if frame is not None and frame.f_code.co_name == "scale_regularization_loss":
        return frame  # TensorFlow's function, which divides on the user's behalf
    if frame is None or is_library_module(frame.f_globals.get("__name__", "")):
        return None
    return frame


class Use(enum.IntFlag):
    """What a program has done with the replica count outside of its steps."""

    READ = 1
    MULTIPLIED = 2
    UNTRACKED = 4


class ReplicaCountReads:
    """The reads of the replica count by user code, which may end up hidden in a constant.

    Attributes:
        num_products: How often Python code has multiplied or divided by the count.
    """

    def __init__(self) -> None:
        self._has_any = False
        self._agreed: Use | None = None
        self.num_products = 0
        self._of_program: list[CountRead] = []
        self._of_models: weakref.WeakKeyDictionary[object, list[CountRead]] = (
            weakref.WeakKeyDictionary()
        )

    def read(self, replicas: int, frame: FrameType, model: object | None) -> int:
        """Records a read by `frame`, and returns the replica count as a tracked integer.

        `model` is the model whose step is running, or None outside of a step.
        """
        owner = frame.f_locals.get("self") if model is None else model
        if hasattr(type(owner), "train_step"):
            reads = self._of_models.setdefault(owner, [])
        else:
            reads = self._of_program

        untracked = [read for read in reads if not read.has_tracked_use]
        reads[:] = [*untracked[:_LIMIT], CountRead(replicas, self._count_product)]
        self._has_any = True
        return replica_count(reads[-1])

    def agree(self, gather: Callable[[int], Sequence[int]]) -> None:
        """Fixes `uses` for a Keras method, as the union over ranks: often only one prints.

        This is a collective if `gather` is.
        """
        self._agreed = Use(0)
        for uses in gather(self._own_uses()):
            self._agreed |= Use(uses)

    @property
    def uses(self) -> Use:
        return self._own_uses() if self._agreed is None else self._agreed

    @property
    def is_read(self) -> bool:
        """Whether the script has read the count."""
        return bool(self.uses)

    @property
    def is_multiplied(self) -> bool:
        """Whether the script has computed with it, as for a global batch size."""
        return Use.MULTIPLIED in self.uses

    def _own_uses(self) -> Use:
        uses = Use.READ if self._has_any else Use(0)
        if self.num_products:
            uses |= Use.MULTIPLIED
        if self.untracked(None):
            uses |= Use.UNTRACKED
        return uses

    def _count_product(self) -> None:
        self.num_products += 1

    def untracked(self, model: object) -> Literal["", "program", "model"]:
        """Returns who has read the count without a visible use of it, or "" if nobody has."""
        of_model = [] if model is None else self._of_models.get(model, [])
        if not all(read.has_tracked_use for read in of_model):
            return "model"
        return "" if all(read.has_tracked_use for read in self._of_program) else "program"
