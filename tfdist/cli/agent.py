"""Starts and signals the ranks of one host for the built-in launcher; `remote` is the other end.

Each line of stdin is a request in JSON:

    {"rank": 3, "argv": ["python", "train.py"], "environ": {"TF_CONFIG": "..."}}
    {"rank": 3, "signal": "SIGTERM"}

The ranks share this process's stdout, into which it inserts a record when one exits. The ranks are
ended when stdin closes, as it does when the launcher or ssh dies.
"""

import json
import os
import select
import signal
import struct
import subprocess
import sys
import threading
import time
from collections.abc import Collection, Mapping, Sequence

from tfdist.cli.rank import end_with_parent, kill_with_parent
from tfdist.cli.signals import kill_tree

EXIT_MARKER = b"\x00tfdist rank exit\x01"
EXIT_RECORD = struct.Struct(f"!{len(EXIT_MARKER)}sii")  # the marker, rank and exit code
_GRACE_S = 3.0
_CANNOT_START = 127  # as in a shell


def main() -> None:
    """Serves requests until stdin closes."""
    # A signal to all Python processes of a host must leave the ranks time to checkpoint.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, lambda number, frame: None)

    processes: dict[int, subprocess.Popen[bytes]] = {}
    for line in sys.stdin.buffer:
        if not line.endswith(b"\n"):  # the connection broke
            break
        request = json.loads(line)
        rank = request["rank"]
        if "signal" in request:
            if rank in processes:
                signal_rank(processes[rank], signal.Signals[request["signal"]])
            continue

        try:
            processes[rank] = start_rank(request["argv"], request["environ"])
        except OSError as error:
            sys.stderr.write(f"Rank {rank} cannot be started on {os.uname().nodename}: {error}\n")
            _report_exit(rank, _CANNOT_START)
        else:
            threading.Thread(target=_watch, args=(rank, processes[rank]), daemon=True).start()
    _end(processes.values())


def start_rank(
    argv: Sequence[str], variables: Mapping[str, str], stdin: int | None = subprocess.DEVNULL
) -> subprocess.Popen[bytes]:
    """Starts a rank on this host; on Linux it does not outlive the calling thread."""
    # The wrapper kills its script.
    preexec = end_with_parent if "tfdist.cli.rank" in argv else kill_with_parent
    return subprocess.Popen(
        argv,
        env={**os.environ, **variables},
        stdin=stdin,
        start_new_session=True,
        preexec_fn=preexec,
    )


def signal_rank(process: subprocess.Popen[bytes], number: int) -> None:
    """Signals a rank on this host; SIGKILL also reaches its descendants."""
    if number == signal.SIGKILL and process.poll() is None:
        kill_tree(process.pid)
    else:
        process.send_signal(number)


def write_all(descriptor: int, data: bytes) -> None:
    """Writes to a file descriptor, even a non-blocking one; drops the data if it has no reader."""
    while data:
        try:
            written = os.write(descriptor, data)
        except BlockingIOError:
            # Any process that shares the pipe can make it non-blocking, as ssh does.
            select.select([], [descriptor], [])
        except OSError:
            return
        else:
            data = data[written:]


def _watch(rank: int, process: subprocess.Popen[bytes]) -> None:
    _report_exit(rank, process.wait())


def _report_exit(rank: int, code: int) -> None:
    # A write this short is atomic, so no rank's output can split the record.
    write_all(1, EXIT_RECORD.pack(EXIT_MARKER, rank, code))


def _end(processes: Collection[subprocess.Popen[bytes]]) -> None:
    for process in processes:
        process.terminate()
        process.send_signal(signal.SIGCONT)
    deadline_s = time.monotonic() + _GRACE_S
    for process in processes:
        try:
            process.wait(max(0, deadline_s - time.monotonic()))
        except subprocess.TimeoutExpired:
            kill_tree(process.pid)


if __name__ == "__main__":
    main()
