"""A member, which supervises one worker while a majority of members is reachable."""

import logging
import os
import pathlib
import subprocess
import tempfile
import time
from collections.abc import Sequence

from tfdist.cli.member.log import Log
from tfdist.cli.rank import kill_with_parent
from tfdist.cli.workers import end_processes, worker_environ
from tfdist.cluster.launch import (
    JOINED,
    LEFT_OUT,
    LOCAL_SLOT,
    MIN_RANKS,
    NOBODY_LEFT,
    SILENCE,
    STATE_REFUSED,
    TOO_FEW,
)
from tfdist.comm.backends.tcp.ports import free_ports

_log = logging.getLogger(__name__)

_GATHER_S = 10.0  # how long a run waits for late members
_MAJORITY_TIMEOUT_S = 60.0
_LOG_EVERY_S = 10.0
_SAVING_S = 600.0  # for a worker to checkpoint, when too few remain
_MAX_BACKOFF_S = 60.0
_LINGER_S = 3.0
_PAUSE_S = 0.05
_RETRY_CODES = (TOO_FEW, NOBODY_LEFT, LEFT_OUT)


class Member:
    """Starts a worker for a new or ongoing run, and replaces it if it fails.

    ```
    the worker exits with 0, or by its own error      so does the member
    it is killed, or loses its peers                  the member offers a new worker
    a callback's state cannot be sent to it           the member only votes, until the next run
    the others start another run                      the worker is stopped, and a new one offered
    ```

    With fewer than `min_ranks` workers, training stops until there are more.
    """

    def __init__(
        self, log: Log, address: str, peers: Sequence[str], min_ranks: int, argv: Sequence[str]
    ) -> None:
        self._log = log
        self._address = address
        self._peers = peers
        self._min_ranks = min_ranks
        self._argv = list(argv)
        self._roster = log.roster
        self._run = 0  # the last run that it took part in
        self._refused_run = 0  # the last run that could not send its state

    def run(self) -> int:
        """Runs workers until training ends, and returns this member's exit code."""
        self._await_majority()
        self._log.change("leave", self._address)  # this member may have been restarted
        backoff_s = 1.0
        while (task := self._offer_worker()) is not None:
            address, index = task
            is_joining = index >= self._roster.founders
            code = self._train(address, index)
            if code == 0:
                self._log.change("end", self._run)
                time.sleep(_LINGER_S)  # until the others have received the change
                return 0
            self._log.change("leave", self._address)
            if code == STATE_REFUSED and is_joining:
                _log.warning(
                    "No worker can join this run, since a callback's state cannot be sent: "
                    "waiting for the run to end."
                )
                self._refused_run = self._run
                continue
            if 0 < code < 128 and code not in _RETRY_CODES:
                return code
            _log.warning(
                "Starting a new worker in %g s, since this one ended with code %d.", backoff_s, code
            )
            time.sleep(backoff_s)
            backoff_s = min(2 * backoff_s, _MAX_BACKOFF_S)
        return 0

    def _await_majority(self) -> None:
        start_s = logged_s = time.monotonic()
        while not self._log.has_majority:
            if time.monotonic() - start_s > _MAJORITY_TIMEOUT_S:
                raise TimeoutError(
                    f"No majority within {_MAJORITY_TIMEOUT_S:g} s. {self._describe_peers()}"
                )
            logged_s = self._log_waiting(logged_s)
            time.sleep(_PAUSE_S)

    def _describe_peers(self) -> str:
        reachable = [
            peer for peer in self._peers if peer == self._address or self._log.is_reachable(peer)
        ]
        return (
            f"Members need the same --peers and key. Reachable: {', '.join(reachable) or 'none'} "
            f"of {', '.join(self._peers)}."
        )

    def _log_waiting(self, logged_s: float) -> float:
        """Logs periodically that this member is waiting; returns the time of the last message."""
        if time.monotonic() - logged_s < _LOG_EVERY_S:
            return logged_s
        _log.warning("Waiting for a majority. %s", self._describe_peers())
        return time.monotonic()

    def _offer_worker(self) -> tuple[str, int] | None:
        """Offers a worker and waits until it can start.

        Returns its address and task index, or None if training is over.
        """
        offered = ""
        since_s = 0.0
        logged_s = time.monotonic()
        while not self._run or self._roster.ended < self._run:
            now_s = time.monotonic()
            run = self._roster.run
            index = self._roster.index_of(offered)
            if index is not None:
                self._run = run
                return offered, index
            if not self._log.has_majority:
                logged_s = self._log_waiting(logged_s)
            elif self._roster.is_over(self._log.is_reachable):
                self._log.change("renew", run)
            elif run == self._refused_run:
                pass  # the others may need its vote
            elif offered not in self._roster.offered.values():
                offered = f"{self._address.rpartition(':')[0]}:{free_ports(1)[0]}"
                since_s = now_s
                self._log.change("offer", self._address, offered)
            elif founders := self._founders(now_s - since_s):
                self._log.change("begin", run, founders)
            time.sleep(_PAUSE_S)
        return None

    def _founders(self, waited_s: float) -> list[str]:
        """Returns the members with which to start a run, or an empty list to keep waiting.

        A run starts once all voting members are ready, or after `_GATHER_S` with at least
        `min_ranks` ready members.
        """
        ready = sorted(
            member
            for member in self._roster.offered
            if member == self._address or self._log.is_reachable(member)
        )
        if set(self._peers) <= set(ready):
            return ready
        if waited_s > _GATHER_S and len(ready) >= self._min_ranks:
            return ready
        return []

    def _local_slot(self) -> str:
        """Returns this member's share of its host's GPUs, as a value of `LOCAL_SLOT`."""
        if "CUDA_VISIBLE_DEVICES" in os.environ:
            return "0/1"
        host = self._address.rpartition(":")[0] + ":"
        neighbors = sorted(peer for peer in {*self._peers, self._address} if peer.startswith(host))
        return f"{neighbors.index(self._address)}/{len(neighbors)}"

    def _train(self, address: str, index: int) -> int:
        """Runs a worker until it exits, or the others start a run without it.

        Returns the worker's exit code, or `LEFT_OUT` if this member has stopped it.
        """
        founders = self._roster.founders
        variables = worker_environ(
            self._roster.addresses[: max(founders, index + 1)], index, is_joining=index >= founders
        )
        variables |= {MIN_RANKS: str(self._min_ranks), SILENCE: "3", "TF_CPP_MIN_LOG_LEVEL": "2"}
        slot = self._local_slot()
        variables[LOCAL_SLOT] = os.environ.get(LOCAL_SLOT) or slot

        with tempfile.TemporaryDirectory() as folder:
            joined = pathlib.Path(folder, "joined")
            environ = {**os.environ, **variables, JOINED: str(joined)}
            process = subprocess.Popen(self._argv, env=environ, preexec_fn=kill_with_parent)
            seen_s = time.monotonic()
            while process.poll() is None:
                time.sleep(_PAUSE_S)
                if joined.exists() and self._log.change("join", self._address, address):
                    joined.unlink()
                if self._log.has_majority:
                    seen_s = time.monotonic()
                is_left_out = self._roster.run != self._run or time.monotonic() - seen_s > _SAVING_S
                # The others also leave when training has finished; then this worker may still be
                # saving.
                if is_left_out and self._roster.ended < self._run:
                    _log.warning("The others continue without this member: stopping its worker.")
                    end_processes([process], 0)
                    return LEFT_OUT
            return process.returncode
