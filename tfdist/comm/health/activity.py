"""Finds what a rank is doing, and which ranks hold up the others.

The activity is read from the stacks, so that steps pay nothing.
"""

import contextlib
import enum
import gc
import math
import re
import sys
import threading
import traceback
from collections.abc import Iterator, Mapping
from types import FrameType
from typing import NamedTuple

_WAITS = re.compile(
    r"tfdist/(comm/(backends/|reducers/|health/|coordinator|scatter)|sync/policies/)"
)
_CALLBACK_LIST = re.compile(r"keras/src/callbacks(/callback_list)?\.py$")
_LIBRARY = re.compile(r"/lib(64)?/python3")
_frames_lock = threading.RLock()


class Activity(enum.IntEnum):
    """What a rank is doing, ordered from the most likely cause of a stall to the least likely."""

    PYTHON = 0
    GRAPH = 1  # may compute, or wait in a collective of Horovod or NCCL
    WAITING = 2


class Status(NamedTuple):
    """What a rank reports about itself when another rank has waited for a long time and asks."""

    activity: int
    where: str
    barriers: int
    idle_s: float  # since its last step or barrier


@contextlib.contextmanager
def _reading_frames() -> Iterator[None]:
    """Pauses the garbage collector.

    Python 3.11 creates frame objects on demand. A collection at that moment can deadlock, or let
    the other thread return from the frame that is being read.
    """
    with _frames_lock:
        collects = gc.isenabled()
        gc.disable()
        try:
            yield
        finally:
            if collects:
                gc.enable()


@_reading_frames()
def current_frames() -> dict[int, FrameType]:
    """Returns the innermost frame of each thread.

    Do not assign the result to a variable. It refers to the caller's frame, and that cycle would
    keep the tensors of all threads alive until the next garbage collection.
    """
    return sys._current_frames()


def running_function(thread: int) -> FrameType | None:
    """Returns the frame of the thread's call of a TensorFlow function, if it is in one."""
    frame = current_frames().get(thread)
    if frame and frame.f_code.co_name == "quick_execute":
        return frame
    return None


@_reading_frames()
def is_in_callback(thread: int) -> bool:
    """Returns whether a thread runs a Keras callback, or waits for one in another thread."""
    frame = current_frames().get(thread)
    while frame is not None:
        if _CALLBACK_LIST.search(frame.f_code.co_filename):
            return True
        frame = frame.f_back
    return False


@_reading_frames()
def find_activity(training_thread: int) -> tuple[Activity, str]:
    """Returns the training thread's activity and a description of it.

    This includes the Python functions that TensorFlow calls on its behalf.
    """
    result = Activity.GRAPH, "is in a TensorFlow function"
    stacks = {
        thread: [(frame.f_code, line) for frame, line in traceback.walk_stack(innermost)]
        for thread, innermost in current_frames().items()
    }
    own = stacks.pop(training_thread, [])
    # TensorFlow runs Python functions on its own threads, whose outermost frame is in script_ops.
    callbacks = [
        stack for stack in stacks.values() if stack[-1][0].co_filename.endswith("script_ops.py")
    ]
    for stack in [*callbacks, own]:
        if any(_WAITS.search(code.co_filename) for code, _ in stack):
            result = Activity.WAITING, "waits for a message"
        elif stack and stack[0][0].co_name != "quick_execute":
            user_frames = (entry for entry in stack if not _LIBRARY.search(entry[0].co_filename))
            code, line = next(user_frames, stack[0])
            return Activity.PYTHON, f"is in {code.co_name}, {code.co_filename[-200:]}:{line}"
    return result


def stalled_ranks(statuses: Mapping[int, Status], size: int) -> dict[int, str]:
    """Returns the ranks that hold up the job, each with a description of what it is doing.

    If no rank stands out, all ranks are returned.
    """
    silent = [rank for rank in range(size) if rank not in statuses]
    if silent:
        return dict.fromkeys(silent, "does not answer: it is stopped or unreachable")
    keys = {
        rank: (status.activity == Activity.WAITING, status.barriers, status.activity)
        for rank, status in statuses.items()
    }
    lowest = min(keys.values())
    return {rank: statuses[rank].where for rank in range(size) if keys[rank] == lowest}


def place_in_line(rank: int, size: int) -> int:
    """Returns a rank's place, from 0, in the order in which waiting ranks report a stall.

    Steps by the golden ratio spread the first places over all hosts, so that whichever part of the
    job waits, some of its ranks come early.

    Example:
        >>> [place_in_line(rank, 8) for rank in range(8)]
        [0, 5, 2, 7, 4, 1, 6, 3]
    """
    stride = round(size * (math.sqrt(5) - 1) / 2)
    while math.gcd(stride, size) != 1:
        stride += 1
    return rank * stride % size
