"""Reads the traces that the emulator writes to `$MOCKGPU_TRACE/<pid>.trace`."""

from pathlib import Path
from typing import NamedTuple


class Event(NamedTuple):
    """One call to CUDA, recorded when the host made it. README.md lists the kinds."""

    kind: str
    device: int  # among the process's visible GPUs; -1 for a mark
    size: int  # in bytes
    detail: str
    last_kernel: int = 0  # a launch's number, or that of the latest one that it waits for


def read_trace(path: str | Path) -> list[Event]:
    """Returns the events of one process in order. The process may still be running."""
    events = []
    complete_lines = Path(path).read_text().split("\n")[:-1]
    for line in complete_lines:
        kind, device, size, last_kernel, detail = line.split(" ", 4)
        events.append(Event(kind, int(device), int(size), detail, int(last_kernel)))
    return events
