"""The wrapper that `tfdist run` starts around the script in each process.

rank 0    the script writes to the terminal
others    its last lines are reported if it fails; warnings that it waits for other ranks are shown at once;
          it writes to the terminal once all lower ranks are lost
"""

import collections
import ctypes
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from typing import IO

from tfdist.cli.output import encode_failure, MAX_LINES
from tfdist.cluster.launch import FAILED_AFTER, Launch, LEFT_OUT, read_launch, SAVES

_LINE_LENGTH = 2_000
_GRACE_S = 0.5  # when this process exits, mpirun kills rank 0, which may be about to print the same error
_AT_ONCE = re.compile(r"Rank \d+ has waited")
_IS_FIRST = re.compile(r"\d+ ranks go on after [\d.]+ s\.")  # logged by the lowest remaining rank


def main() -> None:
    """Runs the command in `sys.argv`, and exits with its code."""
    launch = read_launch(os.environ)
    rank = launch.rank if launch else 0
    stdout, stderr = (subprocess.PIPE, subprocess.STDOUT) if rank else (None, None)
    saves = os.path.join(tempfile.gettempdir(), f"tfdist-{os.urandom(8).hex()}")  # a script cannot see its own exit code
    environ = {**os.environ, SAVES: saves}
    child = subprocess.Popen(sys.argv[1:], env=environ, preexec_fn=end_with_parent, stdout=stdout, stderr=stderr, errors="replace")
    was_terminated = _forward_signals(child, launch)
    tail: collections.deque[str] = collections.deque(maxlen=MAX_LINES)
    reader = threading.Thread(target=_collect_tail, args=(child.stdout, tail), daemon=True)
    reader.start()
    code = child.wait(float("inf"))  # so it polls: Python handles a signal only when the main thread wakes
    reader.join(1)  # a child that outlives the script may hold the pipe open
    if code and not was_terminated:
        sys.stderr.buffer.write(encode_failure(rank, socket.gethostname(), code, list(tail)))
        sys.stderr.flush()
        time.sleep(_GRACE_S if rank else 0)
    if os.path.exists(saves):
        os.remove(saves)
        code = FAILED_AFTER if code not in (0, LEFT_OUT) and not was_terminated else code
    sys.exit(code if code >= 0 else 128 - code)


def end_with_parent() -> None:
    """Has Linux terminate this process when its parent dies, even by SIGKILL."""
    if sys.platform == "linux":
        pr_set_pdeathsig = 1
        ctypes.CDLL(None).prctl(pr_set_pdeathsig, signal.SIGTERM)


def _forward_signals(child: subprocess.Popen[str], launch: Launch | None) -> list[int]:
    """Forwards signals to the script; returns the list in which terminating ones are recorded."""
    received: list[int] = []

    def end(number: int, frame: object) -> None:
        received.append(number)
        child.send_signal(number)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, end)
    # Slurm asks a script to checkpoint with these. Other launchers than ours send them to the script themselves.
    is_ours = launch is not None and launch.backend == "tcp"
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, lambda number, frame: child.send_signal(number) if is_ours else None)
    return received


def _collect_tail(stream: IO[str] | None, tail: collections.deque[str]) -> None:
    if stream is None:
        return
    is_first = False
    while line := stream.readline(_LINE_LENGTH):
        tail.append(line.rstrip())
        is_first = is_first or bool(_IS_FIRST.search(line))
        if is_first or _AT_ONCE.search(line):
            sys.stderr.write(line)
            sys.stderr.flush()


if __name__ == "__main__":
    main()
