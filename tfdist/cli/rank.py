"""The wrapper that `tfdist run` starts around the script in each process.

An optional first argument, --job=LAUNCHER,MODE,GRACE_PERIOD, names the launcher, one of these
modes, and the seconds that a signaled script has to exit:

first   Rank 0's script writes to the terminal. Another rank shows only its warnings about waiting,
        and its last lines if it fails. It takes over the terminal once all lower ranks are lost.
all     Every rank's output is shown.
exec    This process is replaced by the script, and a forked child supervises the script.

The script's command follows, and is encoded by `tfdist.cli.arguments`.
"""

import collections
import contextlib
import ctypes
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterable
from typing import IO

from tfdist.cli.arguments import decode_arguments
from tfdist.cli.signals import CTRL_C, GRACE_PERIOD_S, prepare_script_signals, Supervisor
from tfdist.cluster.events import CAPTURED, Event, Kind, MARKER, split_events
from tfdist.cluster.launch import (
    FAILED_AFTER,
    LEFT_OUT,
    MIN_RANKS,
    RANK_CLAIM,
    read_launch,
    SAVES,
    STATE_REFUSED,
)
from tfdist.cluster.outcome import MEMBERS_SUFFIX

_MAX_LINES = 60  # the last ones of a failing rank
_LINE_LENGTH = 2_000
# When this process exits, mpirun kills rank 0, which may be about to print the same error.
_GRACE_S = 0.5


def main() -> None:
    """Runs the command in `sys.argv`, and exits with its code."""
    launch = read_launch(os.environ)
    rank = launch.rank if launch else 0
    argv = sys.argv[1:]
    launcher = ""
    mode = "first"
    grace_period = str(GRACE_PERIOD_S)
    if argv[0].startswith("--job="):
        launcher, mode, grace_period = argv.pop(0).removeprefix("--job=").split(",")
        argv = decode_arguments(argv)

    # The script writes its `Outcome` to this file: see `tfdist.cluster.outcome`.
    saves = os.path.join(tempfile.gettempdir(), f"tfdist-{os.urandom(8).hex()}")
    os.environ["TFDIST_GRACE_PERIOD_S"] = grace_period  # read by `CheckpointAndResume`
    os.environ[SAVES] = saves
    os.environ.pop(RANK_CLAIM, None)  # a rank of another job may have started this one
    captures_output = rank != 0 and mode == "first"
    os.environ[CAPTURED] = "1" if captures_output else "0"
    script = os.getpid()
    if mode == "exec":
        # The parent becomes the script, and the child supervises it.
        is_parent = os.fork() != 0
        if is_parent:
            prepare_script_signals()
            os.execvp(argv[0], argv)

    # mpirun signals the whole process group, and so the script too.
    supervisor = Supervisor(float(grace_period), forwards_user_signals=launcher != "mpirun")
    end_with_parent(signal.SIGCONT)  # if stopped along with its script, it must wake up to kill it
    reports_events = launcher in ("mpirun", "horovodrun")
    if reports_events:
        host = socket.gethostname()
        address = os.environ.get("HOROVOD_HOSTNAME") or host
        _report(Event(Kind.STARTED, rank, pid=os.getpid(), host=host, address=address))
    if mode == "exec":
        supervisor.watch(script, lambda: os.getppid() == script)
        if outcome := _take_file(saves):
            _report(Event(Kind.OUTCOME, rank, outcome=outcome))
        _report(_last_agreement(rank, saves))
        return

    stdout = subprocess.PIPE if captures_output else None
    stderr = subprocess.STDOUT if captures_output else None
    child = subprocess.Popen(
        argv, preexec_fn=_prepare_script, stdout=stdout, stderr=stderr, errors="replace"
    )
    tail: collections.deque[str] = collections.deque(maxlen=_MAX_LINES)
    reader = threading.Thread(target=_collect_tail, args=(rank, child.stdout, tail), daemon=True)
    reader.start()
    supervisor.watch(child.pid, lambda: child.poll() is None)
    code = child.wait()
    was_terminated = _is_due_to_signal(code, supervisor.received)
    reader.join(1)  # a child that outlives the script may hold the pipe open
    if code and not was_terminated:
        lines = list(tail)
        while lines and not lines[-1]:
            lines.pop()
        _report(Event(Kind.FAILED, rank, host=socket.gethostname(), code=code), lines)
        time.sleep(_GRACE_S if rank else 0)

    outcome = _take_file(saves)
    if outcome and code not in (LEFT_OUT, STATE_REFUSED):
        if outcome in ("saving", "saved"):  # a script cannot see its own exit code
            outcome = "saving" if code else "saved"
            if code and not was_terminated:
                code = FAILED_AFTER
        if launcher:
            _report(Event(Kind.OUTCOME, rank, outcome=outcome))
    agreement = _last_agreement(rank, saves)
    if launcher and os.environ.get(MIN_RANKS):
        _report(agreement)

    if code < 0:
        code = 128 - code  # killed by a signal: 128 plus its number, as in a shell
    if reports_events:
        _report(Event(Kind.EXITED, rank, code=code))
        if code:
            supervisor.linger()
    sys.exit(code)


def _prepare_script() -> None:
    kill_with_parent()
    prepare_script_signals()


def _is_due_to_signal(code: int, received: set[int]) -> bool:
    """Returns whether the signals that this wrapper has received explain the script's exit code.

    After Ctrl-C alone, only some codes count: a script that then fails to save has a real error.
    """
    if received == {CTRL_C}:
        return code in (-signal.SIGINT, 128 + signal.SIGINT, -signal.SIGKILL, FAILED_AFTER)
    return bool(received)


def _last_agreement(rank: int, saves: str) -> Event:
    """Returns the event with which a rank leaves an elastic job: see `record_members`."""
    epoch, _, members = _take_file(saves + MEMBERS_SUFFIX).partition(" ")
    return Event(Kind.LEFT, rank, epoch=int(epoch or 0), members=members)


def _take_file(path: str) -> str:
    with contextlib.suppress(FileNotFoundError), open(path) as file:
        os.remove(path)
        return file.read()
    return ""


def end_with_parent(number: int = signal.SIGTERM) -> None:
    """Has Linux signal this process when its parent dies, even by SIGKILL."""
    if sys.platform == "linux":
        pr_set_pdeathsig = 1
        ctypes.CDLL(None).prctl(pr_set_pdeathsig, number)


def kill_with_parent() -> None:
    """Has Linux kill this process with its parent, even if it is stopped or ignores SIGTERM."""
    end_with_parent(signal.SIGKILL)


def _report(event: Event, output: Iterable[str] = ()) -> None:
    """Sends an event to `tfdist run`, followed by lines of the script's output."""
    events = [event, *(Event(Kind.OUTPUT, event.rank, text=line) for line in output)]
    with contextlib.suppress(OSError):  # the launcher is gone
        for each in events:
            # A short write to a pipe is atomic, so no other rank's output can interrupt the line.
            sys.stderr.buffer.write(each.encode().encode(errors="replace"))
            sys.stderr.flush()


def _collect_tail(rank: int, stream: IO[str] | None, tail: collections.deque[str]) -> None:
    """Keeps the last lines of a script's output, and shows those that its events ask for."""
    if stream is None:
        return
    is_first = False
    is_urgent = False
    while line := stream.readline(_LINE_LENGTH):
        if MARKER in line and not line.endswith("\n"):
            line += stream.readline(_LINE_LENGTH)  # the limit has cut an event in two
        text, events = split_events(line)
        if not events:
            text = line  # the script may print the marker too
        if text:
            tail.append(text.rstrip())
            if is_first or is_urgent:
                sys.stderr.write(text)
                sys.stderr.flush()
        for event in events:
            match event.kind:
                case Kind.UNCAUGHT:
                    _report(Event(Kind.RAISED, rank, host=socket.gethostname()), list(tail))
                case Kind.URGENT | Kind.URGENT_END:
                    is_urgent = event.kind is Kind.URGENT
                case Kind.BECAME_FIRST:
                    is_first = True


if __name__ == "__main__":
    main()
