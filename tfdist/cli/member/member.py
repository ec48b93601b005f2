"""What a member does: it has a process that trains, as long as a majority of members is there."""

import json
import logging
import os
import pathlib
import subprocess
import tempfile
import time
from collections.abc import Sequence

from tfdist.cli.member.log import Log
from tfdist.cli.rank import end_with_parent
from tfdist.cli.workers import end_processes
from tfdist.cluster.launch import JOINED, JOINING, LEFT_OUT, MIN_RANKS, NOBODY_LEFT, SILENCE, TOO_FEW
from tfdist.comm.backends.tcp.ports import free_ports

_log = logging.getLogger(__name__)

_GATHER_S = 10.0  # for those who are late
_ALONE_S = 60.0
_TELL_S = 10.0
_SAVING_S = 600.0  # of a process that can do nothing else, since too few are left
_LONGEST_REST_S = 60.0
_LINGER_S = 3.0
_PAUSE_S = 0.05
_AGAIN = (TOO_FEW, NOBODY_LEFT, LEFT_OUT)


class Member:
    """Starts a process when a run begins, or for one that is at work; and another one if it fails.

    ```
    the process ends well            so does the member
    by an error of its own           so does the member
    is killed, or has lost
    the others                       the member offers another one
    the others begin another run     the process is ended, and another one offered
    ```

    Below `least` processes, training ends until there are more. `words` start one.
    """

    def __init__(self, log: Log, address: str, peers: Sequence[str], least: int, words: Sequence[str]) -> None:
        self._log, self._address, self._peers, self._least, self._words = log, address, peers, least, list(words)
        self._roster = log.roster
        self._run = 0  # the last one in which it has taken part

    def run(self) -> int:
        """Returns the exit code of training."""
        self._await_majority()
        self._log.change("leave", self._address)  # it may have been started before
        rest_s = 1.0
        while (place := self._take_place()) is not None:
            code = self._train(*place)
            if code == 0:
                self._log.change("end", self._run)
                time.sleep(_LINGER_S)  # the others must hear so
                return 0
            self._log.change("leave", self._address)
            if 0 < code < 128 and code not in _AGAIN:
                return code
            _log.warning("Another process comes in %g s, since this one ended with code %d.", rest_s, code)
            time.sleep(rest_s)
            rest_s = min(2 * rest_s, _LONGEST_REST_S)
        return 0

    def _await_majority(self) -> None:
        begun_s = told_s = time.monotonic()
        while not self._log.has_majority:
            if time.monotonic() - begun_s > _ALONE_S:
                raise TimeoutError(
                    f"A majority of the members must be there, with the same --peers and the same key, within {_ALONE_S:g} s. "
                    f"Received: {self._there()}."
                )
            told_s = self._tell_waiting(told_s)
            time.sleep(_PAUSE_S)

    def _there(self) -> str:
        there = [peer for peer in self._peers if peer == self._address or self._log.is_there(peer)]
        return f"{', '.join(there) or 'none'} of {', '.join(self._peers)}"

    def _tell_waiting(self, told_s: float) -> float:
        """Says at times what this member waits for; returns when it did."""
        if time.monotonic() - told_s < _TELL_S:
            return told_s
        _log.warning("This member waits for a majority, of the same --peers and the same key. There: %s.", self._there())
        return time.monotonic()

    def _take_place(self) -> tuple[str, int] | None:
        """Offers a process, and waits until it can start; returns its address and number, None if no other one is needed."""
        offered, since_s, told_s = "", 0.0, time.monotonic()
        while not self._run or self._roster.ended < self._run:
            now_s, run = time.monotonic(), self._roster.run
            number = self._roster.place(offered)
            if number is not None:
                self._run = run
                return offered, number
            if not self._log.has_majority:
                told_s = self._tell_waiting(told_s)
            elif self._roster.is_over(self._log.is_there):
                self._log.change("renew", run)
            elif offered not in self._roster.offered.values():
                offered, since_s = f"{self._address.rpartition(':')[0]}:{free_ports(1)[0]}", now_s
                self._log.change("offer", self._address, offered)
            elif founders := self._founders(now_s - since_s):
                self._log.change("begin", run, founders)
            time.sleep(_PAUSE_S)
        return None

    def _founders(self, waited_s: float) -> list[str]:
        """Those with whom a run can begin: all, or after a while enough."""
        ready = sorted(member for member in self._roster.offered if member == self._address or self._log.is_there(member))
        is_enough = set(self._peers) <= set(ready) or (waited_s > _GATHER_S and len(ready) >= self._least)
        return ready if is_enough else []

    def _train(self, address: str, number: int) -> int:
        """Runs a process to its end, or until others begin without it; returns its exit code."""
        with tempfile.TemporaryDirectory() as folder:
            joined = pathlib.Path(folder, "joined")
            environ = {**os.environ, **self._variables(number), JOINED: str(joined)}
            process = subprocess.Popen(self._words, env=environ, preexec_fn=end_with_parent)
            seen_s = time.monotonic()
            while process.poll() is None:
                time.sleep(_PAUSE_S)
                if joined.exists() and self._log.change("join", self._address, address):
                    joined.unlink()
                if self._log.has_majority:
                    seen_s = time.monotonic()
                is_left_out = self._roster.run != self._run or time.monotonic() - seen_s > _SAVING_S
                # When the others have come to the end, they leave; this one may still have something to write.
                if is_left_out and self._roster.ended < self._run:
                    _log.warning("The others go on without this member: its process is ended.")
                    end_processes([process], 0)
                    return LEFT_OUT
            return process.returncode

    def _variables(self, number: int) -> dict[str, str]:
        """What a process must know."""
        founders = self._roster.founders
        workers = self._roster.addresses[: max(founders, number + 1)]
        config = {"cluster": {"worker": workers}, "task": {"type": "worker", "index": number}}
        guest = {JOINING: "1"} if number >= founders else {}
        return {"TF_CONFIG": json.dumps(config), MIN_RANKS: str(self._least), SILENCE: "3", "TF_CPP_MIN_LOG_LEVEL": "2", **guest}
