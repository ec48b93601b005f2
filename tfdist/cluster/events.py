"""The events that ranks report to `tfdist run`.

```
script  --its output-->  wrapper (cli/rank.py)  --the launcher's output-->  tfdist run
```

Output is the only channel between hosts, and launchers forward it in chunks. So an event is one
short line, a marker and JSON, which may follow an unfinished line of text.
"""

import contextlib
import enum
import json
import os
import stat
import sys
from collections.abc import Iterator
from typing import NamedTuple, TextIO

CAPTURED = "TFDIST_OUTPUT_CAPTURED"  # "1" if `tfdist run` holds back this rank's output
MARKER = "\x02"


class Kind(enum.StrEnum):
    """What has happened; the comments name the fields that the event has besides `rank`."""

    # From a script to its wrapper.
    UNCAUGHT = "uncaught"  # the traceback of an uncaught exception has been printed
    URGENT = "urgent"  # the output until `URGENT_END` cannot wait for the rank's exit
    URGENT_END = "urgent_end"
    BECAME_FIRST = "became_first"  # all lower ranks are lost
    # From a wrapper to `tfdist run`.
    STARTED = "started"  # `pid`, `host` and `address`
    RAISED = "raised"  # `host`; the script is still exiting
    FAILED = "failed"  # `host` and `code`, which is negative for a signal
    OUTPUT = "output"  # `text`, one of the last lines of a rank that has raised or failed
    OUTCOME = "outcome"  # `outcome`, as in `tfdist.cluster.outcome`
    LEFT = "left"  # an elastic rank has exited; `epoch` and `members` of its last agreement, if any
    EXITED = "exited"  # `code`, as a shell would give it


class Event(NamedTuple):
    """One event of a rank.

    Example:
        >>> event = Event(Kind.EXITED, rank=1, code=3)
        >>> split_events("Epoch 1 " + event.encode()) == ("Epoch 1 ", [event])
        True
    """

    kind: Kind
    rank: int = 0
    pid: int = 0  # of the wrapper
    host: str = ""
    address: str = ""  # the host's name for ssh
    code: int = 0
    outcome: str = ""
    text: str = ""
    epoch: int = 0
    members: str = ""  # a bit for each rank, in hexadecimal, so that the line stays short

    def encode(self) -> str:
        """Returns the event as a line."""
        fields = {name: value for name, value in self._asdict().items() if value}
        return f"{MARKER}{json.dumps(fields, ensure_ascii=False)}\n"


def split_events(line: str) -> tuple[str, list[Event]]:
    """Returns the text before a line's first marker, and the events after it.

    An event that the output of another process has interrupted is dropped.
    """
    text, *parts = line.split(MARKER)
    return text, [event for event in map(_decode, parts) if event is not None]


def _decode(part: str) -> Event | None:
    try:
        fields, _ = json.JSONDecoder().raw_decode(part)
        event = Event(**{**fields, "kind": Kind(fields["kind"])})
    except (ValueError, TypeError, KeyError):
        return None
    defaults = Event._field_defaults.items()
    has_types = all(type(getattr(event, name)) is type(default) for name, default in defaults)
    return event if has_types else None


def tell_wrapper(kind: Kind) -> None:
    """Writes an event into this rank's output, if `tfdist run` captures that output."""
    if os.environ.get(CAPTURED) != "1":
        return
    # The script may have redirected either stream to a file, where an event does not belong.
    pipes = [stream for stream in (sys.__stderr__, sys.__stdout__) if stream and _is_pipe(stream)]
    if not pipes:
        return
    with contextlib.suppress(OSError, ValueError):  # a stream is closed
        # The event must follow all that was printed before. But a watchdog must not wait for a
        # stream in which the main thread may be stuck.
        if kind not in (Kind.URGENT, Kind.URGENT_END):
            pipes[-1].flush()
        pipes[0].write(Event(kind).encode())
        pipes[0].flush()


def _is_pipe(stream: TextIO) -> bool:
    try:
        return stat.S_ISFIFO(os.fstat(stream.fileno()).st_mode)
    except (OSError, ValueError):
        return False


@contextlib.contextmanager
def shown_at_once() -> Iterator[None]:
    """Has `tfdist run` show what is logged in this context, even if it hides the rank's output."""
    tell_wrapper(Kind.URGENT)
    try:
        yield
    finally:
        tell_wrapper(Kind.URGENT_END)
