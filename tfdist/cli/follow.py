"""Runs a launcher and shows one log."""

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
from typing import Any, IO

from tfdist.cli.output import Output, summarize
from tfdist.cli.rank import end_with_parent
from tfdist.cluster.launch import LEFT_OUT, NOBODY_LEFT

_PATIENCE_S = 1.0


def follow(command: Sequence[str], environ: Mapping[str, str], launcher: str) -> int:
    """Runs a launcher whose processes are started by `tfdist.cli.rank`; returns its exit code."""
    process = subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, stderr=subprocess.PIPE, preexec_fn=_begin, bufsize=0)
    interrupts = _pass_on(process)
    outputs = [Output(launcher), Output(launcher)]
    streams = zip((process.stdout, process.stderr), (sys.stdout, sys.stderr), outputs, strict=True)
    pumps = [threading.Thread(target=_pump, args=(*stream, process)) for stream in streams]
    for pump in pumps:
        pump.start()
    code = process.wait(float("inf"))  # so it polls: Python handles a signal only when this thread wakes
    for pump in pumps:
        pump.join()
    if interrupts:
        return 128 + signal.SIGINT
    if reason := _reason(*outputs, has_failed=code != 0):
        begins_line = all(output.shown[-1:] in ("", "\n") for output in outputs)
        sys.stderr.write(("" if begins_line else "\n") + reason)
    return code if code >= 0 else 128 - code


def remove_stale_session() -> None:
    """Removes what a killed mpirun of this process's id has left.

    Open MPI names the folder of its session by the id, and fails where there is one.
    """
    shutil.rmtree(pathlib.Path(tempfile.gettempdir(), f"ompi.{os.getpid()}"), ignore_errors=True)


def _begin() -> None:
    end_with_parent()
    remove_stale_session()


def _pass_on(process: subprocess.Popen[bytes]) -> list[int]:
    """Hands signals to the launcher; returns a list of the interrupts that came."""
    interrupts: list[int] = []

    def interrupt(number: int, frame: Any) -> None:
        """A terminal tells the launcher too, which ends at once by a second signal; so it gets one only if it stays."""
        interrupts.append(number)
        timer = threading.Timer(_PATIENCE_S, process.terminate)
        timer.daemon = True
        timer.start()

    signal.signal(signal.SIGINT, interrupt)
    for number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, lambda number, frame: process.send_signal(number))
    return interrupts


def _pump(source: IO[bytes], target: IO[str], output: Output, process: subprocess.Popen[bytes]) -> None:
    """Shows what comes, to its last byte; if nobody takes it any more, the job ends, but what it writes is still read."""
    decoder = codecs.getincrementaldecoder("utf-8")(errors="surrogateescape")
    is_taken = True
    for data in _read(source, process):
        text = output.take(decoder.decode(data))
        if is_taken and not _write(target, text):
            is_taken = False
            process.terminate()
    if is_taken:
        _write(target, output.end())


def _read(source: IO[bytes], process: subprocess.Popen[bytes]) -> Iterator[bytes]:
    """What comes until the end; what the launcher has left running, such as ssh, may hold its output open."""
    while True:
        if select.select([source], [], [], _PATIENCE_S)[0]:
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


def _reason(out: Output, err: Output, *, has_failed: bool) -> str:
    """What failing ranks said, or the launcher's own words if none came to that."""
    failures, shown = {**out.failures, **err.failures}, f"{out.shown}\n{err.shown}"
    if has_failed:
        return summarize(failures, shown) if failures else "".join(out.own_words + err.own_words)
    # The job went on without them; those that came too late to join it are no loss.
    too_late = tuple(f"ended with code {code}" for code in (NOBODY_LEFT, LEFT_OUT))
    lost = {rank: said for rank, said in failures.items() if not said[0].endswith(too_late)}
    return "The others went on without:\n" + summarize(lost, shown) if lost else ""
