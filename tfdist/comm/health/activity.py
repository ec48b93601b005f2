"""What a rank is doing, read from its stacks so that steps pay nothing; and which ranks hold up the
others.
"""

import enum
import gc
import re
import sys
import traceback
from collections.abc import Mapping
from types import FrameType
from typing import NamedTuple

_WAITS = re.compile(r"tfdist/(comm/(backends/|reducers/|health/|coordinator)|sync/policies/)")
_LIBRARY = re.compile(r"/lib(64)?/python3")


class Activity(enum.IntEnum):
    """From the most likely cause of a stall to the least."""

    PYTHON = 0
    GRAPH = 1  # may compute, or wait in a collective of Horovod or NCCL
    WAITING = 2


class Status(NamedTuple):
    """A rank's answer to one that has waited for long."""

    activity: int
    where: str
    barriers: int
    idle_s: float  # since its last step or barrier


def current_frames() -> dict[int, FrameType]:
    """The innermost frame of each thread."""
    collects = gc.isenabled()
    gc.disable()  # a collection within the next call can deadlock Python 3.11
    frames = sys._current_frames()
    if collects:
        gc.enable()
    return frames


def running_function(thread: int) -> FrameType | None:
    """The frame that identifies the thread's call of a TensorFlow function, if it is in one."""
    frame = current_frames().get(thread)
    return frame if frame and frame.f_code.co_name == "quick_execute" else None


def find_activity(training_thread: int) -> tuple[Activity, str]:
    """What the training thread does, or the Python functions that TensorFlow calls for it; and that
    in words.
    """
    found = Activity.GRAPH, "is in a TensorFlow function"
    stacks = {
        thread: [(frame.f_code, line) for frame, line in traceback.walk_stack(innermost)]
        for thread, innermost in current_frames().items()
    }
    own = stacks.pop(training_thread, [])
    for stack in [
        *(each for each in stacks.values() if each[-1][0].co_filename.endswith("script_ops.py")),
        own,
    ]:
        if any(_WAITS.search(code.co_filename) for code, _ in stack):
            found = Activity.WAITING, "waits for a message"
        elif stack and stack[0][0].co_name != "quick_execute":
            code, line = next(
                (each for each in stack if not _LIBRARY.search(each[0].co_filename)), stack[0]
            )
            return Activity.PYTHON, f"is in {code.co_name}, {code.co_filename[-200:]}:{line}"
    return found


def stalled_ranks(statuses: Mapping[int, Status], size: int) -> dict[int, str]:
    """The ranks that the others wait for, and what they do; all if nothing tells them apart."""
    if silent := [rank for rank in range(size) if rank not in statuses]:
        return dict.fromkeys(silent, "does not answer: it is stopped or unreachable")
    keys = {
        rank: (each.activity == Activity.WAITING, each.barriers, each.activity)
        for rank, each in statuses.items()
    }
    lowest = min(keys.values())
    return {rank: statuses[rank].where for rank in range(size) if keys[rank] == lowest}
