"""Tracks where user code reads `num_replicas_in_sync`."""

import sys
import weakref
from types import FrameType
from typing import Literal

from tfdist._compat.user_code import is_library_module
from tfdist.dataflow.replica_count import Reading, replica_count

_LIMIT = 64  # a callback may read it in every step


def user_frame() -> FrameType | None:
    """The frame that is reading `num_replicas_in_sync`, unless it is that of a library."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code.co_name.endswith("num_replicas_in_sync"):
        frame = frame.f_back
    if frame is not None and frame.f_code.co_name == "scale_regularization_loss":
        return frame  # TensorFlow's function, which divides on the user's behalf
    return (
        None if frame is None or is_library_module(frame.f_globals.get("__name__", "")) else frame
    )


class ReplicaCountReads:
    """Hands the number of replicas to the user's code, and remembers the readings that may hide in
    a constant.
    """

    def __init__(self) -> None:
        self._of_program: list[Reading] = []
        self._of_models: weakref.WeakKeyDictionary[object, list[Reading]] = (
            weakref.WeakKeyDictionary()
        )

    def read(self, replicas: int, frame: FrameType, model: object | None) -> int:
        """The number, for a frame that runs in a step of `model`, or outside of any if that is
        None.
        """
        owner = frame.f_locals.get("self") if model is None else model
        readings = (
            self._of_models.setdefault(owner, [])
            if hasattr(type(owner), "train_step")
            else self._of_program
        )
        readings[:] = [
            *[each for each in readings if not each.is_explained][:_LIMIT],
            Reading(replicas),
        ]
        return replica_count(readings[-1])

    def unexplained(self, model: object) -> Literal["", "program", "model"]:
        """Whose reading was not seen to be used."""
        if not all(each.is_explained for each in self._of_models.get(model, ())):
            return "model"
        return "" if all(each.is_explained for each in self._of_program) else "program"
