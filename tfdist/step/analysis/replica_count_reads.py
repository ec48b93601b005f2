"""Tracks where user code reads `num_replicas_in_sync`."""

import sys
import weakref
from types import FrameType
from typing import Literal

from tfdist._compat.user_code import is_library_module
from tfdist.dataflow.replica_count import Reading, replica_count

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


class ReplicaCountReads:
    """The reads of the replica count by user code, which may end up hidden in a constant.

    Attributes:
        has_any: Whether there has been a read.
        num_products: How often Python code has multiplied or divided by the count.
    """

    def __init__(self) -> None:
        self.has_any = False
        self.num_products = 0
        self._of_program: list[Reading] = []
        self._of_models: weakref.WeakKeyDictionary[object, list[Reading]] = (
            weakref.WeakKeyDictionary()
        )

    def read(self, replicas: int, frame: FrameType, model: object | None) -> int:
        """Records a read by `frame`, and returns the replica count as a tracked integer.

        `model` is the model whose step is running, or None outside of a step.
        """
        owner = frame.f_locals.get("self") if model is None else model
        if hasattr(type(owner), "train_step"):
            readings = self._of_models.setdefault(owner, [])
        else:
            readings = self._of_program

        unexplained = [reading for reading in readings if not reading.is_explained]
        readings[:] = [*unexplained[:_LIMIT], Reading(replicas, self._count_product)]
        self.has_any = True
        return replica_count(readings[-1])

    def _count_product(self) -> None:
        self.num_products += 1

    def unexplained(self, model: object) -> Literal["", "program", "model"]:
        """Returns who has read the count without a visible use of it, or "" if nobody has."""
        of_model = [] if model is None else self._of_models.get(model, [])
        if not all(reading.is_explained for reading in of_model):
            return "model"
        return "" if all(reading.is_explained for reading in self._of_program) else "program"
