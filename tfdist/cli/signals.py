"""Signals a rank's script, and kills it after the grace period or when its launcher is gone."""

import collections
import contextlib
import math
import os
import pathlib
import select
import signal
import time
from collections.abc import Callable

import psutil

GRACE_PERIOD_S = 25.0  # within the 30 s that Kubernetes and Slurm give by default
STOP = signal.SIGURG
"""The signal that asks a rank's wrapper (`tfdist.cli.rank`) to send SIGTERM to its script.

mpirun forwards this signal without ending the job, and scripts ignore it.
"""
CTRL_C = signal.SIGVTALRM
"""The signal that asks a rank's wrapper to send SIGINT to its script.

If the script was already asked to end, the wrapper kills it instead. mpirun forwards this signal
too, and `prepare_script_signals` makes scripts ignore it.
"""
KILL = signal.SIGALRM
"""Asks the launcher to kill all ranks without waking them. mpirun forwards it to their wrappers."""
# Programs that wait for a command without passing SIGINT on, since a terminal would signal both.
_SHELLS = ("sh", "ash", "bash", "busybox", "csh", "dash", "fish", "ksh", "tcsh", "time", "zsh")
_ORPHAN_S = 2.0
_PAUSE_S = 0.05


def prepare_script_signals() -> None:
    """Lets the script that this process is about to become receive SIGINT, but not `CTRL_C`."""
    signal.signal(CTRL_C, signal.SIG_IGN)
    # A remote shell's background job ignores SIGINT, and `tfdist run` blocks it for the launcher.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])


def send(pid: int, number: int) -> None:
    """Signals a process, if it still exists."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, number)


def kill_tree(pid: int) -> None:
    """Kills a process and its descendants, since a rank may be a shell script."""
    children = _children_by_parent()
    tree = [pid]
    for process in tree:
        tree += children.pop(process, [])
    for process in tree:
        if process != os.getpid():
            send(process, signal.SIGKILL)


def _foreground_commands(pid: int) -> list[int]:
    """Returns the processes that a shell script waits for, on Linux; none for another program.

    The children of other programs are left out: Python needs its data loaders to finish the step.
    """
    children = _children_by_parent()
    tree = [pid]
    for process in tree:
        if _program(process) not in _SHELLS:
            continue
        for child in children.pop(process, []):
            # Without its `tee`, a script that prints while it saves would fail.
            if child != os.getpid() and _program(child) != "tee":
                tree.append(child)
    return [process for process in tree[1:] if not _ignores_sigint(process)]


def _program(pid: int) -> str:
    """Returns the name of a process's executable without a version; "" once it has exited."""
    try:
        path = os.readlink(f"/proc/{pid}/exe")
    except OSError:
        return ""
    return os.path.basename(path).rstrip("0123456789.-")


def _ignores_sigint(pid: int) -> bool:
    """Returns whether a process ignores SIGINT, as a shell's background jobs do."""
    with contextlib.suppress(OSError, IndexError):
        status = pathlib.Path(f"/proc/{pid}/status").read_bytes()
        mask = int(status.partition(b"SigIgn:")[2].split()[0], 16)
        return bool(mask & (1 << (signal.SIGINT - 1)))
    return False


def _children_by_parent() -> dict[int, list[int]]:
    children = collections.defaultdict(list)
    for process in psutil.process_iter(["ppid"]):
        children[process.info["ppid"]].append(process.pid)
    return children


class Supervisor:
    """Catches this process's signals and passes them on to a script.

    It starts to collect signals when it is created, and `watch` delivers them.
    """

    def __init__(self, grace_period_s: float, *, forwards_user_signals: bool) -> None:
        self.received: set[int] = set()  # the terminating signals
        self._pending: collections.deque[int] = collections.deque()
        self._commands: list[int] = []  # those of a shell script that Ctrl-C has interrupted
        self._grace_period_s = grace_period_s
        self._kill_s = math.inf
        self._parent = os.getppid()
        self._forwards = forwards_user_signals
        self._stderr = select.poll()
        self._stderr.register(2, 0)
        user_signals = (signal.SIGUSR1, signal.SIGUSR2)
        for number in (STOP, CTRL_C, KILL, signal.SIGINT, signal.SIGTERM, *user_signals):
            signal.signal(number, lambda number, frame: self._pending.append(number))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGINT])

    def watch(self, pid: int, is_running: Callable[[], bool]) -> None:
        """Delivers signals to the script until it has exited."""
        # A shell may die of SIGINT while its Python still saves.
        while is_running() or any(map(_program, self._commands)):
            self._commands = [command for command in self._commands if _program(command)]
            while self._pending:
                self._deliver(pid, self._pending.popleft())
            if self._is_orphan():
                self._deliver(pid, signal.SIGTERM)
                self._kill_s = min(self._kill_s, time.monotonic() + _ORPHAN_S)
            if time.monotonic() >= self._kill_s:
                for process in (pid, *self._commands):
                    kill_tree(process)
            time.sleep(_PAUSE_S)
        self.received |= set(self._pending) - {signal.SIGUSR1, signal.SIGUSR2}
        self._kill_s = min(self._kill_s, time.monotonic() + self._grace_period_s)

    def linger(self) -> None:
        """Waits out the grace period, since mpirun and horovodrun kill all ranks once one fails."""
        if not self.received or self.received - {STOP, CTRL_C}:
            return
        while time.monotonic() < self._kill_s:
            if signal.SIGTERM in self._pending or self._is_orphan():
                return
            time.sleep(_PAUSE_S)

    def _is_orphan(self) -> bool:
        """Returns whether the launcher is gone; behind ssh, only the closed output shows that."""
        return os.getppid() != self._parent or bool(self._stderr.poll(0))

    def _deliver(self, pid: int, number: int) -> None:
        if number in (signal.SIGUSR1, signal.SIGUSR2):
            if self._forwards:
                send(pid, number)
            return
        if number == CTRL_C:
            self._interrupt(pid)
            return
        if number == KILL:
            self._kill_s = time.monotonic()
            return
        if number == signal.SIGINT or not self.received & {STOP, signal.SIGTERM}:
            send(pid, signal.SIGTERM if number == STOP else number)
            send(pid, signal.SIGCONT)
        self.received.add(number)
        self._kill_s = min(self._kill_s, time.monotonic() + self._grace_period_s)

    def _interrupt(self, pid: int) -> None:
        """Handles Ctrl-C. No grace period applies, since the user can press it again."""
        if self.received:
            self._kill_s = time.monotonic()
        else:
            self._commands = _foreground_commands(pid)
            for process in (pid, *self._commands):
                send(process, signal.SIGINT)
                send(process, signal.SIGCONT)
        self.received.add(CTRL_C)
