"""What `tfdist run` starts in each process of a job: the script, whose last lines are kept on ranks other than 0.

rank 0    the script writes to the terminal
others    its last lines are told to `tfdist run` if it fails; that it waits for other ranks is told at once
          it writes to the terminal once the ranks before it are lost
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
from typing import Any, IO

from tfdist.cli.output import encode_failure, MAX_LINES
from tfdist.cluster.launch import FAILED_AFTER, Launch, LEFT_OUT, read_launch, SAVES

_LINE_LENGTH = 2_000
_GRACE_S = 0.5  # when this process ends, mpirun ends rank 0, which may be about to say the same
_AT_ONCE = re.compile(r"Rank \d+ has waited")
_IS_FIRST = re.compile(r"\d+ ranks go on after [\d.]+ s\.")  # written by the first of them


def main() -> None:
    """Runs the command that follows, and ends as it does."""
    launch = read_launch(os.environ)
    rank = launch.rank if launch else 0
    outputs: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "errors": "replace"} if rank else {}
    saves = os.path.join(tempfile.gettempdir(), f"tfdist-{os.urandom(8).hex()}")  # a script is not told its own exit code
    child = subprocess.Popen(sys.argv[1:], env={**os.environ, SAVES: saves}, preexec_fn=end_with_parent, **outputs)
    was_ended = _pass_on(child, launch)
    last: collections.deque[str] = collections.deque(maxlen=MAX_LINES)
    reader = threading.Thread(target=_keep, args=(child.stdout, last), daemon=True)
    reader.start()
    code = child.wait(float("inf"))  # so it polls: Python handles a signal only when this thread wakes
    reader.join(1)  # what the script has left running may hold its output
    if code and not was_ended:
        sys.stderr.buffer.write(encode_failure(rank, socket.gethostname(), code, list(last)))
        sys.stderr.flush()
        time.sleep(_GRACE_S if rank else 0)
    if os.path.exists(saves):
        os.remove(saves)
        code = FAILED_AFTER if code not in (0, LEFT_OUT) and not was_ended else code
    sys.exit(code if code >= 0 else 128 - code)


def end_with_parent() -> None:
    """Has Linux end this process when its parent ends, which may be killed."""
    if sys.platform == "linux":
        pr_set_pdeathsig = 1
        ctypes.CDLL(None).prctl(pr_set_pdeathsig, signal.SIGTERM)


def _pass_on(child: subprocess.Popen[Any], launch: Launch | None) -> list[int]:
    """Hands what ends this process to the script; returns a list of the signals that came."""
    came: list[int] = []

    def end(number: int, frame: Any) -> None:
        came.append(number)
        child.send_signal(number)

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, end)
    # By these a script may save, as Slurm asks for. Other launchers than ours send them to the script as well.
    is_ours = launch is not None and launch.backend == "tensorflow"
    for number in (signal.SIGUSR1, signal.SIGUSR2):
        signal.signal(number, lambda number, frame: child.send_signal(number) if is_ours else None)
    return came


def _keep(stream: IO[str] | None, last: collections.deque[str]) -> None:
    if stream is None:
        return
    is_first = False
    while line := stream.readline(_LINE_LENGTH):
        last.append(line.rstrip())
        is_first = is_first or bool(_IS_FIRST.search(line))
        if is_first or _AT_ONCE.search(line):
            sys.stderr.write(line)
            sys.stderr.flush()


if __name__ == "__main__":
    main()
