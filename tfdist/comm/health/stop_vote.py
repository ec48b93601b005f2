"""Finds out, without a collective, whether all ranks want to stop after the same step."""

import threading
import time
from collections.abc import Callable, Collection
from typing import NamedTuple, Protocol

from tfdist.comm.backends.mailbox import Message

_POLL_S = 0.005
# A channel's clock, the epoch and the batch. It grows, and names the same step on all ranks.
_Position = tuple[int, ...]


class VoteChannel(Protocol):
    """Carries the messages of a `StopVote`, also to ranks that wait in a collective."""

    def clock(self) -> int:
        """Returns a number that grows between `fit` calls, and is equal on all ranks in a step."""

    def voters(self) -> Collection[int]:
        """Returns the other ranks, once the messages that have arrived are delivered."""

    def send_vote(self, message: Message) -> None:
        """Sends a message to the `StopVote.receive` of all other ranks; any thread may call it."""

    def has_lost_voter(self, ranks: Collection[int], waited_s: float) -> bool:
        """Returns whether one of these ranks may never answer."""


class _Ballot(NamedTuple):
    position: _Position = ()
    stops: bool = False


class StopVote:
    """A vote that sends nothing until a rank wants to stop.

    A flag in the next step's barrier would come one step too late for a script that stops all ranks
    at the same step, and must get the result of one process. So a rank that wants to stop asks the
    others first. Each of the other ranks either wants to stop at the same step, or declines because
    it has already continued.

    Attributes:
        channel: Reaches the other ranks.
    """

    def __init__(self, channel: VoteChannel) -> None:
        self.channel = channel
        self._passed: _Position = ()
        self._latest_asked: _Position = ()
        self._own = _Ballot()
        self._ballots: dict[int, _Ballot] = {}
        # Requests of the coordinator are numbered from its last barrier.
        self._num_served = 0
        self._unannounced_request: int | None = None
        self._peer_request: tuple[_Position, int] = ((), 0)
        self._lock = threading.Lock()

    @property
    def is_open(self) -> bool:
        """Whether some rank is waiting for ballots, as far as this one knows."""
        return self._latest_asked > self._passed

    def decline(self, epoch: int, batch: int) -> None:
        """Records that this rank does not stop at this step, or at an earlier one."""
        with self._lock:
            self._passed = (self.channel.clock(), epoch, batch)
            self._answer()

    def is_unanimous(self, epoch: int, batch: int, serve_request: Callable[[], None]) -> bool:
        """Asks to stop after a step, and returns whether all ranks do.

        `serve_request` is called if a rank needs this one before it can vote, for example because
        its callback reads sharded weights.
        """
        position = (self.channel.clock(), epoch, batch)
        with self._lock:
            self._latest_asked = max(self._latest_asked, position)
            self._cast(_Ballot(position, stops=True))

        is_unanimous = self._await_ballots(position, serve_request)
        with self._lock:
            self._passed = position
            if not is_unanimous:  # a rank that votes later must not count on this one
                self._cast(_Ballot(position, stops=False))
        return is_unanimous

    def receive(self, rank: int, message: Message) -> None:
        """Takes another rank's message, and answers it if possible."""
        position = tuple(message["position"])
        with self._lock:
            if "request" in message:
                self._peer_request = max(self._peer_request, (position, message["request"]))
                return
            self._ballots[rank] = _Ballot(position, message["stops"])
            if message["stops"]:
                self._latest_asked = max(self._latest_asked, position)
                self._answer()

    def begin_request(self) -> None:
        """Asks the ranks that wait for this rank's ballot to serve its `Coordinator.request`."""
        with self._lock:
            self._unannounced_request = self._num_served
            self._answer()

    def end_request(self) -> None:
        """Counts a request that all ranks have served."""
        with self._lock:
            self._unannounced_request = None
            self._num_served += 1

    def end_barrier(self) -> None:
        """Restarts the count of requests, so that a newly joined worker has the same count."""
        self._unannounced_request = None
        self._num_served = 0

    def _await_ballots(self, position: _Position, serve_request: Callable[[], None]) -> bool:
        start_s = time.monotonic()
        while True:
            missing = []
            for rank in self.channel.voters():
                ballot = self._ballots.get(rank, _Ballot())
                if ballot.position < position:
                    missing.append(rank)
                elif ballot.position > position or not ballot.stops:
                    return False
            if not missing:
                return True
            if self.channel.has_lost_voter(missing, time.monotonic() - start_s):
                return False
            if self._peer_request == (position, self._num_served):
                serve_request()
            time.sleep(_POLL_S)

    def _answer(self) -> None:
        if self._latest_asked <= self._own.position:
            return
        if not self.is_open:
            self._cast(_Ballot(self._passed, stops=False))
        elif self._unannounced_request is not None:
            self.channel.send_vote(
                {"position": self._latest_asked, "request": self._unannounced_request}
            )
            self._unannounced_request = None

    def _cast(self, ballot: _Ballot) -> None:
        self._own = ballot
        self.channel.send_vote(ballot._asdict())
