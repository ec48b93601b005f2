"""The built-in launcher: starts each rank with its TF_CONFIG, and needs only Python and ssh.

    python -m tfdist.cli.workers -np 2 python train.py
    python -m tfdist.cli.workers -H a:2,b:2 python train.py

When one rank fails, the other ranks are stopped. With --min-np, the job continues as long as that
many ranks are left. With --pmix and the path of the PMIx library, the ranks are all on this host,
and connect by MPI instead.
"""

import argparse
import contextlib
import functools
import os
import secrets
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from typing import TypeAlias

from tfdist.cli.agent import signal_rank, start_rank
from tfdist.cli.host_pool import discover, HostPool
from tfdist.cli.hosts import local_names, read_hosts, split_user
from tfdist.cli.node import node_rank_environ
from tfdist.cli.pmix import PmixServer, serve
from tfdist.cli.remote import FILES_PER_HOST, host_address, RemoteHost, RemoteRank
from tfdist.cli.signals import CTRL_C, GRACE_PERIOD_S, KILL
from tfdist.cli.start import Job, raise_file_limit
from tfdist.cluster.launch import (
    DROP_SLOW,
    FAILED_AFTER,
    JOINING,
    KEY,
    LEFT_OUT,
    LOCAL_SLOT,
    MIN_RANKS,
    NOBODY_LEFT,
    PREEMPTED,
    secret,
    STATE_REFUSED,
    TOO_FEW,
)
from tfdist.cluster.tf_config import write_tf_config
from tfdist.comm.backends.tcp.ports import free_ports
from tfdist.errors import LaunchError

_Process: TypeAlias = subprocess.Popen[bytes] | RemoteRank
_GRACE_S = 3.0  # for other ranks to report their own failure
_MPI_GRACE_S = 1.0  # MPI's ranks do not notice a lost one, and would only wait
_SAVING_S = 600.0  # for the remaining ranks to checkpoint, when they are too few
_SURVIVED_S = 30.0  # a job that runs so long after a rank was preempted ends for another reason
_REMOTE_S = 1.0  # for a signal to take effect on another host
_PAUSE_S = 0.05
_DISCOVER_S = 1.0
_LOGOUT_S = 10.0  # for ssh to deliver the last output
_SPARE_FILES = 32
_TERMINATING = (signal.SIGINT, signal.SIGTERM)


def main() -> int:
    """Runs the command after the options on all ranks; returns the job's exit code."""
    parser = argparse.ArgumentParser(
        description="Starts processes that find each other by TF_CONFIG."
    )
    parser.add_argument("--pmix", default="")
    # Each other `dest` is a field of `Job`.
    parser.add_argument("-np", dest="processes", type=int, default=0)
    parser.add_argument("-H", dest="hosts", type=lambda text: read_hosts([text]), default=())
    parser.add_argument("-p", dest="ssh_port", type=int, default=0)
    parser.add_argument("-x", dest="exports", type=lambda text: tuple(text.split(",")), default=())
    parser.add_argument("--min-np", dest="min_processes", type=int, default=0)
    parser.add_argument("--max-np", dest="max_processes", type=int, default=0)
    parser.add_argument("--host-discovery-script", dest="host_script", default="")
    parser.add_argument("--drop-slow-s", dest="drop_slow_s", type=float, default=0.0)
    parser.add_argument("--grace-period", dest="grace_period_s", type=float, default=GRACE_PERIOD_S)
    parser.add_argument("--node", dest="is_node", action="store_true")
    parser.add_argument("argv", nargs=argparse.REMAINDER)
    options = vars(parser.parse_args())
    library = options.pop("pmix")
    # Unless nohup ignores it, a closed terminal must still let us remove MPI's shared memory.
    if library and signal.getsignal(signal.SIGHUP) == signal.SIG_DFL:
        signal.signal(signal.SIGHUP, lambda number, frame: sys.exit(128 + number))
    try:
        job = Job(**options)
        with serve(library, job.size) if library else contextlib.nullcontext() as pmix:
            return Workers(job, pmix).run()
    except LaunchError as error:
        sys.exit(str(error))


def _rank_hosts(job: Job) -> list[str]:
    """Returns the host of each rank."""
    if not job.hosts:
        return ["localhost"] * job.size
    hosts = []
    for name, slots in job.slots:
        hosts += [name] * min(slots, job.size)
    return hosts[: job.size]


def rank_command(
    job: Job, hosts: Sequence[str], ports: Sequence[int], rank: int, slot: str = ""
) -> tuple[list[str], dict[str, str]]:
    """Returns the command line and environment variables of one rank, on its own host.

    `hosts` and `ports` list all ranks, and `slot` is this rank's `LOCAL_SLOT`.
    """
    addresses = [f"{name}:{port}" for name, port in zip(peer_names(job, hosts), ports, strict=True)]
    variables = worker_environ(addresses, rank, is_joining=rank >= job.size)
    if slot:
        variables[LOCAL_SLOT] = slot
    return list(job.argv), variables


def worker_environ(addresses: Sequence[str], index: int, *, is_joining: bool) -> dict[str, str]:
    """Returns the environment variables that give a worker its peers and its task index."""
    variables = {"TF_CONFIG": write_tf_config(addresses, index)}
    if is_joining:
        variables[JOINING] = "1"
    return variables


def peer_names(job: Job, hosts: Sequence[str]) -> list[str]:
    """Returns the names by which ranks reach each other: loopback only if all stay on this host."""
    local = local_names()
    may_span_hosts = bool(job.host_script) or (
        job.max_processes > 0 and any(name not in local for name, _ in job.slots)
    )
    names = [split_user(host)[1] for host in hosts]
    if not may_span_hosts and all(name in local for name in names):
        return ["127.0.0.1"] * len(hosts)
    addresses = {
        host: socket.gethostname() if name in local else host_address(job, host)
        for host, name in dict(zip(hosts, names, strict=True)).items()
    }
    return [addresses[host] for host in hosts]


class Workers:
    """Supervises the processes of a job, including workers that join later."""

    def __init__(self, job: Job, pmix: PmixServer | None = None) -> None:
        self._job = job
        self._pmix = pmix
        self._succeeded = list[int]()
        self._stop_signals = list[int]()
        self._running: dict[_Process, int] = {}
        self._connections: dict[str, RemoteHost] = {}
        self._parent = os.getppid()
        self._codes: list[int] = []
        self._slots = dict[int, int]()
        self._num_slots = dict[str, int]()
        self._hosts = _rank_hosts(job)
        self._ports = free_ports(job.size)
        if len(self._ports) < job.size:
            raise LaunchError(
                "The built-in launcher needs a free port for each rank that it starts: use fewer "
                "processes, or mpirun or srun.",
                np=job.size,
                free_ports=len(self._ports),
            )
        slots = dict(job.slots)
        if not slots and not job.host_script:
            slots = {"localhost": job.max_processes}
        self._pool = HostPool(slots)
        self._discovered_s = -_DISCOVER_S
        self._is_up = False
        self._is_over = False
        self._is_interrupted = False
        self._refuses_workers = False
        self._preempted_s = 0.0

    def run(self) -> int:
        """Starts the ranks, and waits until all have exited or too few remain.

        Returns 0 if enough ranks succeeded, else the code of the failure.
        """
        # Ranks reject a connection that lacks the job's key, so there is always one.
        os.environ[KEY] = secret(os.environ) or secrets.token_hex(16)
        if self._job.min_processes:
            os.environ[MIN_RANKS] = str(self._job.min_processes)
            os.environ[DROP_SLOW] = str(self._job.drop_slow_s or "")

        self._reserve_files()
        for rank in range(self._job.size):
            self._start(rank)
        for number in (*_TERMINATING, CTRL_C, KILL, signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(number, self._forward_signal)
        if self._pmix is not None:
            for number in (signal.SIGTSTP, signal.SIGCONT):
                signal.signal(number, self._forward_job_control)

        min_ranks = self._job.min_processes or self._job.size
        self._supervise(min_ranks)
        self._end()
        self._reap()
        self._disconnect()
        return self._exit_code(min_ranks)

    def _reserve_files(self) -> None:
        """Raises the limit on open files, and refuses a job with more hosts than it allows."""
        num_hosts = len(set(self._hosts))
        needed = FILES_PER_HOST * num_hosts + _SPARE_FILES
        limit = raise_file_limit()
        if limit < needed:
            raise LaunchError(
                f"The launcher needs {needed} open files: raise the hard limit (ulimit -Hn).",
                hosts=num_hosts,
                limit=limit,
            )

    def _disconnect(self) -> None:
        for connection in self._connections.values():
            connection.close()
        logins = [connection.ssh for connection in self._connections.values()]
        _wait(logins, _LOGOUT_S, lambda: bool(self._stop_signals))
        end_processes(logins, _REMOTE_S)

    def _supervise(self, min_ranks: int) -> None:
        """Reaps and adds workers until all have exited, too few remain, or a signal arrives."""
        # A rank that has succeeded still counts, so that the others may finish their scripts.
        while (
            self._running
            and not self._stop_signals
            and len(self._running) + self._codes.count(0) >= min_ranks
        ):
            if time.monotonic() > self._preempted_s + _SURVIVED_S:
                self._codes = [code for code in self._codes if code != PREEMPTED]
            time.sleep(_PAUSE_S)
            self._reap()
            if self._has_abandoned_mpi():
                return
            if self._is_over and not self._stop_signals:
                self._stop_joining_workers()
            elif (
                not self._stop_signals
                and not self._is_interrupted
                and len(self._running) < self._job.max_processes
                and self._is_joinable()
            ):
                self._add_worker()

    def _has_abandoned_mpi(self) -> bool:
        """Returns whether a rank has exited with 0, but the others would wait for it forever."""
        if self._pmix is None or any(self._codes):
            return False
        rank = next(filter(self._pmix.is_awaited, self._succeeded), None)
        if rank is None:
            return False
        # All ranks may be leaving in this way.
        _wait(list(self._running), _GRACE_S, lambda: bool(self._stop_signals))
        self._reap()
        if self._running and not any(self._codes) and not self._stop_signals:
            sys.stderr.write(
                f"Rank {rank} has exited without finalizing MPI, while others still use it. Every "
                "rank must call tfdist.distribute(), and none may end by os._exit.\n"
            )
            self._codes.append(1)
        return True

    def _exit_code(self, min_ranks: int) -> int:
        if (
            not self._stop_signals
            and self._codes.count(0) >= min_ranks
            and FAILED_AFTER not in self._codes
        ):
            return 0

        failures = [code for code in self._codes if code]
        # These codes are the least informative, since they only follow from another failure.
        secondary = (NOBODY_LEFT, LEFT_OUT, STATE_REFUSED)
        primary = [code for code in failures if code not in secondary]
        if TOO_FEW in failures:
            code = TOO_FEW
        elif primary:
            code = primary[0]
        elif failures:
            code = failures[0]
        else:
            code = -self._stop_signals[0]
        return code if code >= 0 else 128 - code

    def _end(self) -> None:
        """Ends the remaining ranks, after giving them time to report a failure or to checkpoint.

        After SIGTERM, they get the job's grace period.
        """
        processes = list(self._running)
        wait_s = _MPI_GRACE_S if self._pmix else _GRACE_S
        if self._job.min_processes:
            wait_s = _SAVING_S
        elif self._is_interrupted:
            wait_s = self._job.grace_period_s
        _wait(processes, wait_s, lambda: bool(self._stop_signals))
        if self._stop_signals[:1] != [signal.SIGTERM]:
            end_processes(processes, _GRACE_S if self._stop_signals else 0)
            return
        # The grace period is cut short when `tfdist run` is killed, or by SIGINT.
        _wait(
            processes,
            self._job.grace_period_s,
            lambda: os.getppid() != self._parent or signal.SIGINT in self._stop_signals,
        )
        _wait(processes, _REMOTE_S)
        for process in processes:
            _signal_rank(process, signal.SIGKILL)
        end_processes(processes, _REMOTE_S)

    def _start(self, rank: int) -> None:
        if self._pmix is not None:
            stdin = _idle_stdin() if rank else None  # rank 0 reads ours, as under mpirun
            self._running[start_rank(self._job.argv, self._pmix.add_rank(rank), stdin)] = rank
            return

        argv, variables = rank_command(
            self._job, self._hosts, self._ports, rank, self._take_slot(rank)
        )
        if self._job.is_node:
            variables |= node_rank_environ(os.environ, rank, self._job.size)
        host = self._hosts[rank]
        if host in local_names():
            self._running[start_rank(argv, variables, _idle_stdin())] = rank
            return

        connection = self._connections.get(host)
        # A host's initial ranks share one login, even if it fails before all have been started.
        is_joining = rank >= self._job.size
        if connection is None or (is_joining and connection.lost_code is not None):
            connection = RemoteHost(self._job, host)
            self._connections[host] = connection
        self._running[connection.start(rank, argv, variables)] = rank

    def _take_slot(self, rank: int) -> str:
        """Claims the first free slot of a rank's host; returns "" if no worker can ever join."""
        if not self._job.max_processes:
            return ""
        host = self._hosts[rank]
        taken = {
            self._slots[other] for other in self._running.values() if self._hosts[other] == host
        }
        slot = min(set(range(len(taken) + 1)) - taken)
        self._slots[rank] = slot
        if not taken:  # the shares of running workers cannot shrink
            slots = min(self._pool.slots.get(host, 0), self._job.max_processes)
            self._num_slots[host] = max(1, slots, _rank_hosts(self._job).count(host))
        return f"{slot}/{self._num_slots[host]}"

    def _reap(self) -> None:
        for process in list(self._running):
            code = process.poll()
            if code is None:
                continue
            rank = self._running.pop(process)
            self._codes.append(code)
            if code == PREEMPTED:
                self._preempted_s = time.monotonic()
            if code:
                self._pool.note_failure(self._hosts[rank], time.monotonic())
            else:
                self._succeeded.append(rank)
            # A worker that found no peers may only have been cut off from older ones, which still
            # run.
            is_oldest = all(rank < other for other in self._running.values())
            if code == 0 or (code == NOBODY_LEFT and is_oldest):
                self._is_over = True
            if code == STATE_REFUSED and rank >= self._job.size:
                self._refuses_workers = True

    def _stop_joining_workers(self) -> None:
        """Stops the workers that are still joining a job that has finished."""
        joining = []
        for process, rank in self._running.items():
            if rank >= self._job.size and not self._listens(rank):
                joining.append(process)
        end_processes(joining, 0)

    def _is_joinable(self) -> bool:
        """Returns whether a new worker can be added to the job.

        That needs a job that has refused no worker, and in which some rank has started to accept
        connections. A joining worker would not wait for the ranks to start listening.
        """
        if not self._is_up:
            self._is_up = any(map(self._listens, self._running.values()))
        return self._is_up and not self._refuses_workers

    def _listens(self, rank: int) -> bool:
        try:
            host = peer_names(self._job, self._hosts)[rank].strip("[]")
            socket.create_connection((host, self._ports[rank]), timeout=1).close()
        except OSError:
            return False
        return True

    def _add_worker(self) -> None:
        now_s = time.monotonic()
        if self._job.host_script and now_s - self._discovered_s > _DISCOVER_S:
            self._pool.slots = discover(
                self._job.host_script, self._pool.slots, dict(self._job.slots)
            )
            self._discovered_s = now_s
        host = self._pool.next((self._hosts[rank] for rank in self._running.values()), now_s)
        if host is not None:
            self._hosts.append(host)
            self._ports += free_ports(1)
            try:
                self._start(len(self._hosts) - 1)
            except LaunchError as error:  # the running workers can go on
                sys.stderr.write(f"No more workers can join. {error}\n")
                self._refuses_workers = True

    def _forward_job_control(self, number: int, frame: object) -> None:
        """Lets Ctrl-Z and `fg` reach MPI's ranks, as mpirun does; they have their own sessions."""
        for process in self._running:
            if not isinstance(process, RemoteRank):
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGSTOP if number == signal.SIGTSTP else number)

    def _forward_signal(self, number: int, frame: object) -> None:
        if number == signal.SIGTERM and number in self._stop_signals:
            return
        if number in _TERMINATING:
            self._stop_signals.append(number)
        if number == CTRL_C:
            self._is_interrupted = True
        if number == KILL:
            self._is_over = True
        for process in self._running:
            _signal_rank(process, signal.SIGKILL if number == KILL else number)
            if number in (*_TERMINATING, CTRL_C):
                _signal_rank(process, signal.SIGCONT)


@functools.cache
def _idle_stdin() -> int:
    """Returns the stdin of all local ranks: a pipe that stays open and empty.

    A script that stops on a key press would mistake the end of /dev/null for a key press.
    """
    read_end, _ = os.pipe()
    return read_end


def _signal_rank(process: _Process, number: int) -> None:
    if isinstance(process, RemoteRank):
        process.send_signal(number)
    else:
        signal_rank(process, number)


def _wait(
    processes: Sequence[_Process],
    timeout_s: float,
    gives_up: Callable[[], bool] = lambda: False,
) -> None:
    end_s = time.monotonic() + timeout_s
    while (
        time.monotonic() < end_s
        and not gives_up()
        and any(process.poll() is None for process in processes)
    ):
        time.sleep(_PAUSE_S)


def end_processes(processes: Sequence[_Process], wait_s: float) -> None:
    """Gives processes time to report a failure or checkpoint, then terminates, then kills them."""
    _wait(processes, wait_s)
    for process in processes:
        process.terminate()
    _wait(processes, _GRACE_S)
    for process in processes:
        _signal_rank(process, signal.SIGKILL)
        if not isinstance(process, RemoteRank):
            process.wait()


if __name__ == "__main__":
    sys.exit(main())
