"""Runs a launcher and merges the output of its ranks into one log."""

import codecs
import errno
import math
import os
import pathlib
import re
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import tty
from collections.abc import Iterator, Mapping, Sequence
from typing import IO

from tfdist.cli.hosts import split_user
from tfdist.cli.listeners import restrict_to_loopback
from tfdist.cli.output import Output, summarize
from tfdist.cli.rank import end_with_parent
from tfdist.cli.signals import CTRL_C, KILL, kill_tree, send, STOP
from tfdist.cli.start import BUILT_IN, Job, raise_file_limit, ssh_command
from tfdist.cluster.launch import FAILED_AFTER, LEFT_OUT, NOBODY_LEFT, PREEMPTED, STATE_REFUSED
from tfdist.cluster.outcome import exit_code

_TIMEOUT_S = 1.0
_PAUSE_S = 0.05
_DUPLICATE_S = 0.1
_MARGIN_S = 3.0  # for a signal to reach other hosts
_EVICTED_S = 5.0  # for an evicted rank to exit by itself, after all members have
_EXIT_S = 15.0  # for a terminated launcher; horovodrun takes up to 10 s
_NO_CONTROLLER = "Unsupported controller type"  # Horovod's error: see `job_command`
_FAILED_IMPORT = re.compile(r'/tensorflow/__init__\.py", line \d+, in <module>')


def follow(
    command: Sequence[str],
    environ: Mapping[str, str],
    launcher: str,
    job: Job,
    *,
    all_output: bool = False,
) -> int:
    """Runs a launcher whose processes are started by `tfdist.cli.rank`; returns its exit code."""
    received = _record_signals()
    reader, writer = _open_terminal() if launcher in BUILT_IN else os.pipe()
    try:
        process = subprocess.Popen(
            command,
            env=environ,
            stdout=writer,
            stderr=subprocess.PIPE,
            preexec_fn=lambda: _preexec(launcher),
            bufsize=0,
        )
    finally:
        os.close(writer)
    # For stdout and stderr. The wrappers report their events on stderr, so `outputs[1]` has them.
    outputs = [Output(launcher, keeps_prefixes=all_output) for _ in range(2)]
    with open(reader, "rb", buffering=0) as stdout:
        streams = zip((stdout, process.stderr), (sys.stdout, sys.stderr), outputs, strict=True)
        pumps = [
            threading.Thread(target=_pump, args=(*stream, process, received)) for stream in streams
        ]
        for pump in pumps:
            pump.start()
        code = _wait(process, received, launcher, job, outputs[1])
        for pump in pumps:
            pump.join()

    first_code = next(filter(None, outputs[1].exited.values()), 0)
    by_outcomes = exit_code(outputs[1].outcomes)
    if signal.SIGINT in received:
        # The launcher's own complaint about interrupted ranks is left out.
        _write(sys.stderr, _rank_reports(*outputs))
        # An elastic mpirun hides the exit codes of its ranks.
        is_unknown = (
            launcher == "mpirun" and job.min_processes and "saved" not in outputs[1].outcomes
        )
        if code or first_code or by_outcomes or is_unknown or _is_forced(received):
            return 128 + signal.SIGINT
        return 0
    if signal.SIGTERM in received and launcher not in BUILT_IN:
        return first_code or by_outcomes or 128 + signal.SIGTERM
    # horovodrun has one code for all failures, and an elastic mpirun may have none.
    if PREEMPTED in (first_code, by_outcomes):
        code = PREEMPTED
    elif code == 0:
        code = by_outcomes

    reason = _failure_summary(*outputs, has_failed=code != 0)
    if reason:
        begins_line = all(output.shown[-1:] in ("", "\n") for output in outputs)
        if not begins_line:
            reason = "\n" + reason
        sys.stderr.write(reason)
    errors = reason + outputs[1].shown if code else ""
    if _FAILED_IMPORT.search(errors):
        sys.stderr.write(
            "TensorFlow cannot be imported. `tfdist check` names the cause, and the command that "
            "repairs it.\n"
        )
    if _NO_CONTROLLER in errors:
        sys.stderr.write(
            "The script initializes Horovod's own library, which this launcher does not connect: "
            "import tfdist.horovod instead, or pass --launcher horovodrun.\n"
        )
    if code == by_outcomes == FAILED_AFTER:
        sys.stderr.write(
            "The chief did not finish its script after training, so the model may not have been "
            "saved.\n"
        )
    return code if code >= 0 else 128 - code


def remove_stale_session() -> None:
    """Removes the session directory that a killed mpirun with this process id has left.

    Open MPI names that directory by the process id, and fails if it exists.
    """
    shutil.rmtree(pathlib.Path(tempfile.gettempdir(), f"ompi.{os.getpid()}"), ignore_errors=True)


def _open_terminal() -> tuple[int, int]:
    """Returns both ends of a pseudo-terminal, or of a pipe if the system has none.

    mpirun gives its ranks one too. On a pipe, Python would hold back what a script prints.
    """
    try:
        reader, writer = os.openpty()
    except OSError:
        return os.pipe()
    tty.setraw(writer)
    return reader, writer


def _record_signals() -> list[int]:
    """Returns a list to which this process's signals are appended from now on."""
    received: list[int] = []
    interrupted_s = -math.inf

    def record(number: int, frame: object) -> None:
        nonlocal interrupted_s
        if number == signal.SIGINT:
            # A parent such as `timeout` forwards the SIGINT that the process group has got anyway.
            if time.monotonic() < interrupted_s + _DUPLICATE_S:
                return
            interrupted_s = time.monotonic()
        received.append(number)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, record)
    return received


def _is_forced(received: list[int]) -> bool:
    """Returns whether the job was asked to end more than once."""
    return received.count(signal.SIGINT) + received.count(signal.SIGTERM) > 1


def _preexec(launcher: str) -> None:
    # A terminal sends Ctrl-C to the launcher too, which would kill the ranks. Ignoring the signal
    # would not help, since launchers install their own handlers.
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
    # horovodrun unblocks it again, but its ranks have no terminal in any case.
    if launcher == "horovodrun" or not _has_terminal():
        # Otherwise a SIGTERM to our process group would make the launcher kill the ranks at once.
        os.setsid()
    end_with_parent()
    raise_file_limit()
    remove_stale_session()


def _has_terminal() -> bool:
    return any(map(os.isatty, range(3)))


def _wait(
    process: subprocess.Popen[bytes], received: list[int], launcher: str, job: Job, ranks: Output
) -> int:
    """Waits for the launcher's exit code, and handles signals as they appear in `received`.

    Signals go to the ranks' wrappers first, so that scripts can save. Only at `terminate_s` is the
    launcher terminated, and at `kill_s` it is killed with its descendants. At `evict_s`, the
    launcher is told to kill the ranks that have outlived the members of an elastic job.
    """
    handled = 0
    terminate_s = math.inf
    kill_s = math.inf
    evict_s = None
    is_exposed = launcher == "mpirun" and job.is_local
    while process.poll() is None:
        time.sleep(_PAUSE_S)
        now_s = time.monotonic()
        # Until all ranks have started, a signal would miss some of them, or kill a launcher that
        # has no handler yet.
        is_up = launcher in BUILT_IN or len(ranks.started) >= job.size
        if is_exposed and ranks.started:  # by now mpirun has opened its sockets
            is_exposed = False
            _close_to_other_hosts(process)
        if evict_s is None:
            evict_s = now_s + _EVICTED_S if ranks.have_members_left() else None
        elif now_s >= evict_s:
            evict_s = math.inf
            _write(sys.stderr, "Killing the evicted ranks that have not exited.\n")
            process.send_signal(KILL)
        for number in received[handled:]:
            if number == signal.SIGINT:
                if is_up:
                    _signal_ranks(process, CTRL_C, launcher, job, ranks)
                if not is_up or _is_forced(received[: handled + 1]):
                    terminate_s = min(terminate_s, now_s + _TIMEOUT_S)
                else:
                    _write(sys.stderr, "\nInterrupting all ranks. Ctrl-C again kills them.\n")
            elif number == signal.SIGTERM and number not in received[:handled]:
                stop_signal = number if launcher in BUILT_IN else STOP
                _signal_ranks(process, stop_signal, launcher, job, ranks)
                delay_s = job.grace_period_s + _MARGIN_S if is_up else 0
                terminate_s = min(terminate_s, now_s + delay_s)
            elif number != signal.SIGTERM and is_up:
                _signal_ranks(process, number, launcher, job, ranks)
            handled += 1
        # After these signals, the wrappers of failed ranks wait for the others.
        may_linger = signal.SIGTERM in received or (
            signal.SIGINT in received and any(ranks.exited.values())
        )
        if may_linger and len(ranks.exited) >= job.size:
            terminate_s = min(terminate_s, now_s + _TIMEOUT_S)
        if now_s >= kill_s:
            kill_tree(process.pid)
        elif now_s >= terminate_s and kill_s == math.inf:
            process.terminate()
            kill_s = now_s + _EXIT_S
    return process.returncode


def _close_to_other_hosts(mpirun: subprocess.Popen[bytes]) -> None:
    try:
        restrict_to_loopback(mpirun.pid)
    except OSError as error:
        if mpirun.poll() is None:
            _write(
                sys.stderr,
                "WARNING: mpirun listens on all interfaces, and this system does not let tfdist "
                f"restrict it ({error.strerror}). With --launcher tensorflow, the job listens on "
                "loopback only.\n",
            )


def _signal_ranks(
    process: subprocess.Popen[bytes], number: int, launcher: str, job: Job, ranks: Output
) -> None:
    """Signals each rank's wrapper: directly under horovodrun, which forwards no signals."""
    if launcher != "horovodrun":
        process.send_signal(number)
        return
    remote: dict[str, list[str]] = {}
    for rank in set(ranks.started) - set(ranks.exited):
        wrapper = ranks.started[rank]
        if wrapper.host == socket.gethostname():
            send(wrapper.pid, number)
        else:
            remote.setdefault(wrapper.address, []).append(str(wrapper.pid))
    logins = {split_user(login)[1]: login for login, _ in job.slots}
    for address, pids in remote.items():
        name = signal.Signals(number).name.removeprefix("SIG")
        argv = ssh_command(job, logins.get(address, address), f"kill -s {name} {' '.join(pids)}")
        threading.Thread(
            target=subprocess.run, args=(argv,), kwargs={"stdin": subprocess.DEVNULL}, daemon=True
        ).start()


def _pump(
    source: IO[bytes],
    target: IO[str],
    output: Output,
    process: subprocess.Popen[bytes],
    received: list[int],
) -> None:
    """Copies a stream to its end.

    If the target is closed, terminates the job but keeps draining the source.
    """
    decoder = codecs.getincrementaldecoder("utf-8")(errors="surrogateescape")
    is_open = True
    for data in _read(source, process):
        text = output.take(decoder.decode(data))
        if is_open and not _write(target, text):
            is_open = False
            # Ctrl-C also ends a `tee` that reads the output, while the script still has to save.
            if signal.SIGINT not in received:
                process.terminate()
    if is_open:
        _write(target, output.end())


def _read(source: IO[bytes], process: subprocess.Popen[bytes]) -> Iterator[bytes]:
    """Reads until EOF or the launcher's exit, since a child like ssh may hold the pipe open."""
    while True:
        if select.select([source], [], [], _TIMEOUT_S)[0]:
            try:
                data = os.read(source.fileno(), 65_536)
            except OSError as error:
                if error.errno != errno.EIO:  # how a pseudo-terminal ends on Linux
                    raise
                return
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


def _rank_reports(out: Output, err: Output) -> str:
    """Returns the last report of each rank that has failed, or has raised and was then killed."""
    reports = out.exceptions | err.exceptions | out.failures | err.failures
    return summarize(reports, f"{out.shown}\n{err.shown}")


def _failure_summary(out: Output, err: Output, *, has_failed: bool) -> str:
    """Returns the text that explains the ranks' failures; empty if there is nothing to explain.

    If the job has failed and no rank has reported a failure, the launcher's own messages come
    first.
    """
    failures = {**out.failures, **err.failures}
    shown = f"{out.shown}\n{err.shown}"
    if has_failed:
        launcher_lines = [] if failures else out.launcher_lines + err.launcher_lines
        return "".join(launcher_lines) + _rank_reports(out, err)

    # An elastic job continued without them; workers that came too late to join are no loss.
    too_late = (NOBODY_LEFT, LEFT_OUT)
    lost = {rank: report for rank, report in failures.items() if report.code not in too_late}
    if not lost:
        return ""

    summary = "The job continued after these failures:\n" + summarize(lost, shown)
    if any(report.code == STATE_REFUSED for report in lost.values()):
        summary += (
            f"Workers cannot join, and end with code {STATE_REFUSED}, if a callback's state "
            "cannot be sent.\n"
        )
    return summary
