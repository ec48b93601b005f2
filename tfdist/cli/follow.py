"""Runs a launcher and merges the output of its ranks into one log."""

import codecs
import os
import pathlib
import select
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Mapping, Sequence
from typing import IO

from tfdist.cli.output import Output, summarize
from tfdist.cli.rank import end_with_parent
from tfdist.cluster.launch import LEFT_OUT, NOBODY_LEFT

_TIMEOUT_S = 1.0


def follow(command: Sequence[str], environ: Mapping[str, str], launcher: str) -> int:
    """Runs a launcher whose processes are started by `tfdist.cli.rank`; returns its exit code."""
    process = subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, stderr=subprocess.PIPE, preexec_fn=_preexec, bufsize=0)
    interrupts = _forward_signals(process)
    outputs = [Output(launcher), Output(launcher)]
    streams = zip((process.stdout, process.stderr), (sys.stdout, sys.stderr), outputs, strict=True)
    pumps = [threading.Thread(target=_pump, args=(*stream, process)) for stream in streams]
    for pump in pumps:
        pump.start()
    code = process.wait(float("inf"))  # so it polls: Python handles a signal only when the main thread wakes
    for pump in pumps:
        pump.join()
    if interrupts:
        return 128 + signal.SIGINT
    if reason := _failure_summary(*outputs, has_failed=code != 0):
        begins_line = all(output.shown[-1:] in ("", "\n") for output in outputs)
        sys.stderr.write(("" if begins_line else "\n") + reason)
    return code if code >= 0 else 128 - code


def remove_stale_session() -> None:
    """Removes the session directory that a killed mpirun with this process id has left.

    Open MPI names that directory by the process id, and fails if it exists.
    """
    shutil.rmtree(pathlib.Path(tempfile.gettempdir(), f"ompi.{os.getpid()}"), ignore_errors=True)


def _preexec() -> None:
    end_with_parent()
    remove_stale_session()


def _forward_signals(process: subprocess.Popen[bytes]) -> list[int]:
    """Forwards signals to the launcher; returns the list in which interrupts are recorded."""
    interrupts: list[int] = []

    def interrupt(number: int, frame: object) -> None:
        """A terminal interrupts the launcher too, which a second signal would abort; so it is only terminated if it lingers."""
        interrupts.append(number)
        timer = threading.Timer(_TIMEOUT_S, process.terminate)
        timer.daemon = True
        timer.start()

    signal.signal(signal.SIGINT, interrupt)
    for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, lambda number, frame: process.send_signal(number))
    return interrupts


def _pump(source: IO[bytes], target: IO[str], output: Output, process: subprocess.Popen[bytes]) -> None:
    """Copies a stream to its end. If the target is closed, terminates the job but keeps draining the source."""
    decoder = codecs.getincrementaldecoder("utf-8")(errors="surrogateescape")
    is_open = True
    for data in _read(source, process):
        text = output.take(decoder.decode(data))
        if is_open and not _write(target, text):
            is_open = False
            process.terminate()
    if is_open:
        _write(target, output.end())


def _read(source: IO[bytes], process: subprocess.Popen[bytes]) -> Iterator[bytes]:
    """Reads until EOF or the launcher's exit, since a child that outlives it, such as ssh, may hold the pipe open."""
    while True:
        if select.select([source], [], [], _TIMEOUT_S)[0]:
            data = os.read(source.fileno(), 65_536)
            if not data:
                return
            yield data
        elif process.poll() is not None:
            return


def _write(target: IO[str], text: str) -> bool:
    try:
        target.buffer.write(text.encode(errors="surrogateescape"))  # type: ignore[attr-defined]
        target.flush()
    except OSError:
        return False
    return True


def _failure_summary(out: Output, err: Output, *, has_failed: bool) -> str:
    """The failure reports of the ranks, or the launcher's own message if there are none."""
    failures, shown = {**out.failures, **err.failures}, f"{out.shown}\n{err.shown}"
    if has_failed:
        return summarize(failures, shown) if failures else "".join(out.launcher_lines + err.launcher_lines)
    # An elastic job continued without them; workers that came too late to join are no loss.
    too_late = tuple(f"ended with code {code}" for code in (NOBODY_LEFT, LEFT_OUT))
    lost = {rank: lines for rank, lines in failures.items() if not lines[0].endswith(too_late)}
    return "The job continued without:\n" + summarize(lost, shown) if lost else ""
