"""Starts the processes of a job with nothing but Python and ssh, each with its TF_CONFIG.

    python -m tfdist.cli.workers -np 2 python train.py
    python -m tfdist.cli.workers -H a:2,b:2 python train.py

When one fails, the others are ended; with --min-np 1, only when none is left.
"""

import argparse
import contextlib
import json
import os
import secrets
import shlex
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from typing import Any

from tfdist.cli.places import discover, Places
from tfdist.cli.rank import end_with_parent
from tfdist.cli.start import carried, Job
from tfdist.cluster.launch import FAILED_AFTER, JOINING, KEY, LEFT_OUT, MIN_RANKS, NOBODY_LEFT, PATIENCE, secret, TOO_FEW
from tfdist.comm.backends.tcp.ports import free_ports

_GRACE_S = 3.0  # what another rank has to say why it fails as well
_SAVING_S = 600.0  # of ranks that are left, but too few
_PAUSE_S = 0.05
_DISCOVER_S = 1.0
_SSH_AT_ONCE, _SSH_PAUSE_S = 8, 1.0  # sshd turns some away where more than 10 are about to log in
_ENDING = (signal.SIGINT, signal.SIGTERM)
# Everybody on a host can read the words of a command there, so the key comes by its input.
_REMOTE = """cd {folder} 2> /dev/null
IFS= read -r key
[ -z "$key" ] || export {key}="$key"
exec 3<&0
{command} < /dev/null 3<&- &
job=$!
(cat <&3; kill $job) > /dev/null 2>&1 &
watch=$!
wait $job
code=$?
kill $watch
exit $code"""

# A host that is cut off says nothing, and ssh would wait for it for ever: it ends after 30 s without an answer.
_SSH_OPTIONS = "-o BatchMode=yes -o ConnectTimeout=30 -o ServerAliveInterval=10 -o ServerAliveCountMax=3".split()


def main() -> int:
    """Runs the words that follow the options on all processes; returns the code of the first that failed."""
    parser = argparse.ArgumentParser(description="Starts processes that find each other by TF_CONFIG.")
    # They go by the names that they have in a `Job`.
    parser.add_argument("-np", dest="processes", type=int, default=0)
    parser.add_argument("-H", dest="hosts", type=lambda text: tuple(filter(None, text.split(","))), default=())
    parser.add_argument("-p", dest="ssh_port", type=int, default=0)
    parser.add_argument("--min-np", dest="min_processes", type=int, default=0)
    parser.add_argument("--max-np", dest="max_processes", type=int, default=0)
    parser.add_argument("--host-discovery-script", dest="host_script", default="")
    parser.add_argument("--drop-slow-s", dest="patience_s", type=float, default=0.0)
    parser.add_argument("words", nargs=argparse.REMAINDER)
    return Workers(Job(**vars(parser.parse_args()))).run()


def _places(job: Job) -> list[str]:
    """The host of each rank."""
    return [name for name, slots in job.slots for _ in range(slots)][: job.size] or ["localhost"] * job.size


def rank_command(job: Job, places: Sequence[str], ports: Sequence[int], rank: int) -> tuple[list[str], dict[str, str]]:
    """What starts one of the ranks that have these hosts and ports: words, and variables for its environment."""
    addresses = [f"{name}:{port}" for name, port in zip(names_of(job, places), ports, strict=True)]
    variables = {"TF_CONFIG": json.dumps({"cluster": {"worker": addresses}, "task": {"type": "worker", "index": rank}})}
    if rank >= job.size:
        variables[JOINING] = "1"
    if places[rank] in _here():
        return list(job.words), variables
    return _over_ssh(job, places[rank], {**carried(os.environ), **variables}), {}


def names_of(job: Job, places: Sequence[str]) -> list[str]:
    """How processes on these hosts call each other: to other hosts, "localhost" is another one."""
    here = _here()
    may_leave = bool(job.host_script) or (job.max_processes > 0 and any(name not in here for name, _ in job.slots))
    if not may_leave and all(place in here for place in places):
        return ["127.0.0.1"] * len(places)
    return [socket.gethostname() if place in here else place for place in places]


def _here() -> tuple[str, ...]:
    return "127.0.0.1", "localhost", socket.gethostname()


def _over_ssh(job: Job, host: str, variables: dict[str, str]) -> list[str]:
    """The remote process ends when ssh does, since its input, to which nobody writes, is then closed."""
    port = ["-p", str(job.ssh_port)] if job.ssh_port else []
    settings = [f"{name}={value}" for name, value in sorted(variables.items())]
    there = _REMOTE.format(key=KEY, folder=shlex.quote(os.getcwd()), command=shlex.join(["env", *settings, *job.words]))
    return ["ssh", *_SSH_OPTIONS, *port, host, there]


class Workers:
    """The processes of a job, and those that come later."""

    def __init__(self, job: Job) -> None:
        self._job, self._asked = job, list[int]()
        self._running: dict[subprocess.Popen[bytes], int] = {}
        self._codes: list[int] = []
        self._hosts, self._ports = _places(job), free_ports(job.size)
        self._places = Places(dict(job.slots) or ({} if job.host_script else {"localhost": job.max_processes}))
        self._discovered_s, self._is_up, self._is_over = -_DISCOVER_S, False, False

    def run(self) -> int:
        """Runs all until they end, or too few are left; returns the code of the first that failed, or 0 if enough have not."""
        os.environ[KEY] = secret(os.environ) or secrets.token_hex(16)
        if self._job.min_processes:
            os.environ[MIN_RANKS] = str(self._job.min_processes)
            os.environ[PATIENCE] = str(self._job.patience_s or "")
        for rank in range(self._job.size):
            before = 0 if self._hosts[rank] in _here() else self._hosts[:rank].count(self._hosts[rank])
            if before and before % _SSH_AT_ONCE == 0:
                time.sleep(_SSH_PAUSE_S)
            self._start(rank)
        for number in (*_ENDING, signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(number, self._pass_on)
        least = self._job.min_processes or self._job.size
        while self._running and not self._asked and len(self._running) + self._codes.count(0) >= least:
            time.sleep(_PAUSE_S)
            self._note_ends()
            if self._is_over:
                self._end_late_ones()
            elif len(self._running) < self._job.max_processes and self._has_begun():
                self._start_another()
        end_processes(list(self._running), _SAVING_S if self._job.min_processes and not self._asked else _GRACE_S)
        self._note_ends()
        if not self._asked and self._codes.count(0) >= least and FAILED_AFTER not in self._codes:
            return 0
        code = self._reason() or -self._asked[0]
        return code if code >= 0 else 128 - code

    def _reason(self) -> int:
        """The code that says most about why the job has failed; 0 if none has."""
        of_consequences = NOBODY_LEFT, LEFT_OUT
        return min(filter(None, self._codes), key=lambda code: (code != TOO_FEW) + (code in of_consequences), default=0)

    def _start(self, rank: int) -> None:
        words, variables = rank_command(self._job, self._hosts, self._ports, rank)
        process = subprocess.Popen(
            words, env={**os.environ, **variables}, stdin=subprocess.PIPE, start_new_session=True, preexec_fn=end_with_parent
        )
        self._running[process] = rank
        if words[0] == "ssh":
            with contextlib.suppress(OSError):  # it has ended, which will be seen
                process.stdin.write(f"{secret(os.environ)}\n".encode())  # type: ignore[union-attr]
                process.stdin.flush()  # type: ignore[union-attr]

    def _note_ends(self) -> None:
        for process in [process for process in self._running if process.poll() is not None]:
            rank = self._running.pop(process)
            self._codes.append(process.returncode)
            if process.returncode:
                self._places.note_failure(self._hosts[rank], time.monotonic())
            # Who has found nobody may have been cut off from those that came before it.
            finds_nobody = process.returncode == NOBODY_LEFT and rank < min(self._running.values(), default=rank + 1)
            self._is_over |= process.returncode == 0 or finds_nobody

    def _end_late_ones(self) -> None:
        """Ends those that are about to join the others, which have come to the end."""
        end_processes([each for each, rank in self._running.items() if rank >= self._job.size and not self._listens(rank)], 0)

    def _has_begun(self) -> bool:
        """Whether there was a rank that others can join; they would not wait for it."""
        self._is_up = self._is_up or any(map(self._listens, self._running.values()))
        return self._is_up

    def _listens(self, rank: int) -> bool:
        try:
            socket.create_connection((names_of(self._job, self._hosts)[rank], self._ports[rank]), timeout=1).close()
        except OSError:
            return False
        return True

    def _start_another(self) -> None:
        now_s = time.monotonic()
        if self._job.host_script and now_s - self._discovered_s > _DISCOVER_S:
            self._places.slots = discover(self._job.host_script, self._places.slots)
            self._discovered_s = now_s
        host = self._places.next((self._hosts[rank] for rank in self._running.values()), now_s)
        if host is not None:
            self._hosts.append(host)
            self._ports += free_ports(1)
            self._start(len(self._hosts) - 1)

    def _pass_on(self, number: int, frame: Any) -> None:
        self._asked.extend([number] if number in _ENDING else [])
        for process in self._running:
            # Those that a script may save by would end ssh.
            if number in _ENDING or process.args[0] != "ssh":  # type: ignore[index]
                process.send_signal(number)


def end_processes(processes: Sequence[subprocess.Popen[bytes]], patience_s: float) -> None:
    """Lets the others say why they fail as well, or save, then ends them."""
    for grace_s, number in ((patience_s, signal.SIGTERM), (_GRACE_S, signal.SIGKILL)):
        end_s = time.monotonic() + grace_s
        while time.monotonic() < end_s and any(process.poll() is None for process in processes):
            time.sleep(_PAUSE_S)
        for process in processes:
            if process.poll() is None:
                process.send_signal(number)
    for process in processes:
        process.wait()


if __name__ == "__main__":
    sys.exit(main())
