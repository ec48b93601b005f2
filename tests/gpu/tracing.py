"""Divides the emulator's trace of this process into training steps.

On real GPUs there is no trace, and so there are no steps.
"""

import os
import pathlib

from tests.gpu.emulator import control
from tests.gpu.emulator.trace import Event, read_trace

_EPOCH = Event("mark", -1, 0, "epoch")
_STEP = Event("mark", -1, 0, "step")
_END = Event("mark", -1, 0, "end")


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


def end_epoch():
    if is_traced():
        control.mark(_END.detail)


def last_epoch():
    """Returns the events of each step, up to the next step or to `on_epoch_end`."""
    if not is_traced():
        return []
    steps = []
    current = []
    for event in events():
        if event == _EPOCH:
            steps = []
        elif event == _STEP:
            current = []
            steps.append(current)
        elif event == _END:
            current = []
        else:
            current.append(event)
    return steps


def sizes(step, kind):
    """The bytes of each event of a kind, such as "d2h" for copies to the host."""
    return [event.size for event in step if event.kind == kind]
