"""Reads the call stack, where Keras and TensorFlow do not say who is calling."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Container, Iterator
from types import FrameType

from tfdist.graph.user_code import Owner, owner_of_file


def calling_module(depth: int = 1) -> str:
    """Returns the module that has called the function `depth` frames up.

    AutoGraph's own frames are skipped.
    """
    frame = sys._getframe(depth + 1)
    while frame.f_back is not None and ".autograph." in frame.f_globals.get("__name__", ""):
        frame = frame.f_back
    return str(frame.f_globals.get("__name__", ""))


def calling_function() -> str:
    """Returns the name of the function that has called the caller."""
    return sys._getframe(2).f_code.co_name


def running_frames(names: Container[str]) -> Iterator[FrameType]:
    """Yields the frames of the running functions that have one of some names, innermost first."""
    for frame, _ in traceback.walk_stack(sys._getframe(1)):
        if frame.f_code.co_name in names:
            yield frame


def user_stack_level() -> int:
    """Returns the `stacklevel` at which the caller's warning names code outside of tfdist."""
    for level, (frame, _) in enumerate(traceback.walk_stack(sys._getframe(1)), 1):
        if owner_of_file(frame.f_code.co_filename) is not Owner.TFDIST:
            return level
    return 1
