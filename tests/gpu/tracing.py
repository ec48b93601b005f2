"""Divides the emulator's trace of this process into training steps.

On real GPUs there is no trace, and so there are no steps.
"""

import os
import pathlib

from tests.gpu.emulator import control
from tests.gpu.emulator.trace import Event, read_trace

_EPOCH = Event("mark", -1, 0, "epoch")
_STEP = Event("mark", -1, 0, "step")


def is_traced():
    return control.is_active() and "MOCKGPU_TRACE" in os.environ


def events():
    return read_trace(pathlib.Path(os.environ["MOCKGPU_TRACE"], f"{os.getpid()}.trace"))


def begin_epoch():
    if is_traced():
        control.mark(_EPOCH.detail)


def begin_step():
    if is_traced():
        control.mark(_STEP.detail)


def last_epoch():
    """The events from the start of each step to that of the next.

    The last step is left out: the epoch's end follows it.
    """
    if not is_traced():
        return []
    steps = []
    for event in events():
        if event == _EPOCH:
            steps = []
        elif event == _STEP:
            steps.append([])
        elif steps:
            steps[-1].append(event)
    return steps[:-1]


def sizes(step, kind):
    """The bytes of each event of a kind, such as "d2h" for copies to the host."""
    return [event.size for event in step if event.kind == kind]
