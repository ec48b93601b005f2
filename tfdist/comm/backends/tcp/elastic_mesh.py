"""A TCP mesh with a membership protocol, for ranks that leave and join."""

import contextlib
import errno
import logging
import select
import socket
import threading
import time
import zlib
from collections.abc import Callable, Collection, Iterable, Sequence

from tfdist.comm.backends.mailbox import Message
from tfdist.comm.backends.tcp.control_messages import (
    readable,
    receive_message,
    send_message,
)
from tfdist.comm.backends.tcp.join_requests import JOIN_CHANNEL, JoinRequests
from tfdist.comm.backends.tcp.mesh import set_options, SocketMesh
from tfdist.comm.backends.tcp.quorum import check_quorum, EvictedError, has_ended

_log = logging.getLogger(__name__)

_ENTER_S = 10.0
_GONE_AFTER_S = 5.0
_FAIL_ALIKE_S = 2.0
_UNREACHABLE = (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ENETDOWN)
_POLL_MS = 1000
_PAUSE_S = 0.1
_WAKEUP_BYTES = 64  # more than there are threads


class ElasticMesh(SocketMesh):
    """A mesh whose ranks agree on membership among themselves, without an external coordinator.

    ```
    a rank that detects a loss    sends all ranks                                    "stop"
    each rank                     reports to the leader, the lowest that it reaches  "here"
    the leader                    waits for all that it reaches, and sends them      "list"
    ```

    If the leader exits meanwhile, the next rank leads. A rank that finds the list stale starts
    another round. Mesh ranks are permanent, so a late message is never attributed to another rank.

    A joining worker connects to any rank, asks for what it needs, waits until it is on a list, and
    connects to all ranks on it.

    An exiting process closes its connections, and first sends "leave" if it has finished its work.
    A network partition closes no connections, and only the side with the quorum continues. An
    evicted rank receives "out".

    Args:
        rank, addresses, timeout_s, key: See `SocketMesh`.
        is_joining: Whether the job is already running.
        silence_s: How long a machine may be unreachable before it counts as lost.

    Attributes:
        epoch: The number of completed agreements.
        is_broken: Whether a rank was lost since the last agreement.
        join_requests: The workers that have asked this rank to join.
        on_vote: Called with the sender and the message of `send_vote`, by the thread that reads it.
    """

    pause_s = 0.005  # short, since a running job is waiting

    def __init__(
        self,
        rank: int,
        addresses: Sequence[str],
        timeout_s: float,
        key: str = "",
        *,
        is_joining: bool = False,
        silence_s: float = 15.0,
    ) -> None:
        self.epoch = 0
        self.is_broken = False
        self._is_evicted = False
        self.is_joining = is_joining
        self._silence_s = silence_s
        self._members = set(range(len(addresses)))
        self._ended = set[int]()
        self._reports: dict[int, Message] = {}  # the "here" of other ranks
        # When and where `fit` has raised on other ranks.
        self.failures: dict[int, tuple[float, list[int]]] = {}
        self.failed_ranks: Callable[[float], list[int]] = lambda age_s: []  # those of them to evict
        self.on_vote: Callable[[int, Message], None] = lambda rank, message: None
        self._contact: socket.socket | None = None
        self._read_lock = threading.Lock()
        self._heartbeat_s = 0.0
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        self._alarm = select.epoll() if hasattr(select, "epoll") else None
        if self._alarm is not None:
            self._alarm.register(self._wakeup_reader, select.EPOLLIN)
            self.alarm = self._alarm.fileno()
        super().__init__(rank, addresses, timeout_s, key)
        self.join_requests = JoinRequests(self._accepted)

    def _rendezvous(self, timeout_s: float) -> dict[int, socket.socket]:
        self._job = zlib.crc32(self._addresses[0].encode())  # the other addresses may change
        if self.is_joining:
            return {}
        return self._watch(super()._rendezvous(timeout_s))

    def _watch(self, connections: dict[int, socket.socket]) -> dict[int, socket.socket]:
        third_s = max(1, round(self._silence_s / 3))
        for connection in connections.values():
            connection.setblocking(True)  # a late rank is not lost
            # Without TCP_USER_TIMEOUT, the last message to a lost host is retransmitted for a
            # quarter of an hour.
            set_options(
                connection,
                TCP_USER_TIMEOUT=2000 * third_s,
                TCP_KEEPIDLE=third_s,
                TCP_KEEPINTVL=1,  # several probes, so that one lost packet evicts no rank
            )
            if self._alarm is not None:
                self._alarm.register(connection, select.EPOLLIN)
        return connections

    def close(self) -> None:
        super().close()
        for resource in (self._wakeup_reader, self._wakeup_writer, self._alarm, self._contact):
            if resource is not None:
                resource.close()

    def check_peers(self, awaited: Collection[int] = ()) -> None:
        """Raises `ConnectionError` if a rank is lost, or an `awaited` rank has left cleanly."""
        has_failures = any(rank in self._watched for rank in self.failed_ranks(_FAIL_ALIKE_S))
        if (
            self.is_evicted(unless_broken=True)
            or self.is_broken
            or has_failures
            or self._ended.intersection(awaited)
        ):
            self.mark_broken()
            raise ConnectionError("A rank has exited, or has lost another one.")

    def has_left(self, rank: int) -> bool:
        return rank in self._ended or rank not in self._members

    def is_evicted(self, *, unless_broken: bool = False) -> bool:
        """Reads all pending messages; returns whether the others continue without this rank."""
        with self._read_lock:
            # Another thread may be about to agree.
            watched = {} if unless_broken and self.is_broken else self._watched
            while ranks := readable(watched, 0):
                message = self._read(ranks[0])
                # A "stop" of an earlier epoch is ignored.
                if not message or ("stop" in message and message["epoch"] == self.epoch):
                    self.mark_broken()
        return self._is_evicted

    def leave_group(self) -> None:
        """Announces a clean exit.

        The other ranks can still complete the collectives that this rank has finished, but no later
        collective.
        """
        self.announce({"leave": True})

    def send_heartbeat(self) -> None:
        """Keeps the ranks that wait for this one from evicting it; cheap enough for every step."""
        if time.monotonic() - self._heartbeat_s > self.drop_slow_s / 4:
            self._heartbeat_s = time.monotonic()
            self.announce({"busy": True})

    def announce(self, message: Message) -> None:
        with self._read_lock:
            self._send(self._watched, message)

    @property
    def other_members(self) -> set[int]:
        """The other ranks of the last agreement, including those that were lost since."""
        return self._members - {self.rank}

    def send_vote(self, message: Message) -> None:
        """Sends a message to all other ranks; it takes no lock, so `on_vote` may call it."""
        for connection in list(self._watched.values()):
            with contextlib.suppress(OSError):
                send_message(connection, {"vote": message})

    def mark_broken(self) -> None:
        if not self.is_broken:
            self.is_broken = True
            self._wakeup_writer.send(b"!")  # wakes the other threads

    def agree(self, state: object, *, admits: bool = False) -> dict[int, object]:
        """Agrees on the ranks that continue.

        All remaining ranks must call it. For the arguments see `Membership.reconfigure`.

        Returns:
            The `state` of each mesh rank. Joining workers come last, with None, so that the first
            rank has state to send them.

        Raises:
            EvictedError: If the others continue without this rank.
            ConnectionError: If a joining worker does not connect.
        """
        if not admits:
            self._send(self._watched, {"stop": True})
        failed = self.failed_ranks(0)
        self._evict(failed)
        self._ended |= set(failed)
        membership = None
        while membership is None:
            if self._is_evicted:
                raise EvictedError(
                    f"The other ranks continue without rank {self.rank}, which was unreachable or "
                    "too slow."
                )
            leader = min([self.rank, *self._watched])
            report = {
                "state": state,
                "epoch": self.epoch,
                "channel": self._next_channel,
                "ended": sorted(self._ended),
            }
            report["joining"] = dict(self.join_requests.ready) if admits else None
            if leader == self.rank:
                membership = self._lead(report)
            else:
                membership = self._follow(leader, report)
        self.join_requests.admit(membership["joining"], membership)
        return self._apply(membership, [int(rank) for rank in membership["joining"]])

    def _lead(self, report: Message) -> Message | None:
        """Collects the reports and sends the new membership; None if this rank was evicted."""
        end_s = time.monotonic() + self.drop_slow_s
        while missing := self._watched.keys() - self._reports.keys():
            ranks = readable({rank: self._watched[rank] for rank in missing}, _POLL_MS)
            # With unread messages, this rank may be the late one.
            if not ranks and time.monotonic() > end_s:
                self._evict_stragglers(missing)
            for rank in ranks:
                if "busy" in self._read(rank):
                    end_s = time.monotonic() + self.drop_slow_s
                    self._send(self._reports, {"busy": True})  # they hear only the leader
                if self._is_evicted:
                    return None

        reports = {self.rank: report, **{rank: self._reports[rank] for rank in self._watched}}
        ended = set(self._ended)
        for rank_report in reports.values():
            ended.update(rank_report["ended"])
        try:
            check_quorum(reports, self._members - reports.keys() - ended)
        except EvictedError:
            self._send(reports, {"out": True})
            raise

        membership = self._build_membership(reports)
        self._send(reports, membership)
        return membership

    def _build_membership(self, reports: dict[int, Message]) -> Message:
        """Combines the reports of the remaining ranks into the leader's "list" message."""
        candidates = [report["joining"] for report in reports.values()]
        joining: dict[str, str] = {}
        # Workers join only in a round in which every rank admits them.
        if None not in candidates:
            for workers in candidates:
                joining.update(workers)

        addresses = {str(rank): self._addresses[rank] for rank in reports}
        return {
            "epoch": 1 + max(report["epoch"] for report in reports.values()),
            "channel": 1 + max(report["channel"] for report in reports.values()),
            "list": {str(rank): report["state"] for rank, report in reports.items()},
            "joining": joining,
            "addresses": addresses | joining,
        }

    def _follow(self, leader: int, report: Message) -> Message | None:
        """Reports to the leader and waits for the new membership; None if the leader is lost."""
        self._send([leader], {"here": report})
        # The leader may be late itself, and then wait for others.
        end_s = time.monotonic() + 2 * self.drop_slow_s + _PAUSE_S
        while leader in self._watched and not self._is_evicted:
            if readable({leader: self._watched[leader]}, _POLL_MS):
                message = self._read(leader)
                if "list" in message:
                    self._evict(
                        [rank for rank in self._watched if str(rank) not in message["list"]]
                    )
                    return message
                if "busy" in message:
                    end_s = time.monotonic() + 2 * self.drop_slow_s + _PAUSE_S
            elif time.monotonic() > end_s:
                self._evict_stragglers([leader])
        return None

    def _evict_stragglers(self, ranks: Collection[int]) -> None:
        _log.warning("Evicting stragglers after %g s: %s.", self.drop_slow_s, self.describe(ranks))
        self._evict(ranks)
        self._ended |= set(ranks)

    def _evict(self, ranks: Collection[int]) -> None:
        """Notifies the evicted ranks, which might otherwise continue alone."""
        self._send(ranks, {"out": True})
        for rank in ranks:
            self._forget(rank)

    def _apply(self, membership: Message, new: Sequence[int]) -> dict[int, object]:
        """Adopts a membership, and connects to the ranks that are new to this one."""
        self.epoch = membership["epoch"]
        self._next_channel = membership["channel"]
        addresses = {int(rank): address for rank, address in membership["addresses"].items()}
        self._addresses |= addresses
        self._members = set(addresses)
        self._ended = set()
        self._reports = {}
        if self.is_broken:
            self._wakeup_reader.recv(_WAKEUP_BYTES)
            self.is_broken = False
        if new:
            try:
                self._watched |= self._watch(self.open(new, _ENTER_S))
            except TimeoutError as error:
                self._ended |= set(new)  # so that they do not count against the quorum
                self.mark_broken()
                raise ConnectionError(str(error)) from error
        states = {int(rank): state for rank, state in membership["list"].items()}
        for rank in membership["joining"]:
            states[int(rank)] = None
        return dict(sorted(states.items(), key=lambda item: (item[1] is None, item[0])))

    def ask(self, name: str) -> str:
        """Asks the running job for a named value as a joining worker, and awaits the answer."""
        return str(self._request({"ask": name})["answer"])

    def enter(self) -> dict[int, object]:
        """Waits to be admitted to the running job, and returns what `agree` does.

        Raises:
            ConnectionError: If no rank remains.
            EvictedError: If a rank exits before this one has connected to it.
        """
        membership = self._request({"address": self._addresses[self.rank]})
        try:
            ranks = [int(rank) for rank in (*membership["list"], *membership["joining"])]
            return self._apply(membership, ranks)
        except ConnectionError as error:
            raise EvictedError(f"Rank {self.rank} has joined too late: {error}") from error

    def _request(self, message: Message) -> Message:
        """Sends a joining worker's request to any rank that answers, and returns the reply."""
        end_s = time.monotonic() + _GONE_AFTER_S
        while time.monotonic() < end_s:
            for rank in range(self.rank):
                if self._contact is None:
                    self._contact = self._connect(rank, JOIN_CHANNEL)
                if self._contact is not None:
                    try:
                        self._contact.setblocking(True)
                        send_message(self._contact, message)
                        return receive_message(self._contact)
                    except OSError:
                        self._contact.close()  # that rank has exited
                        self._contact = None
            time.sleep(_PAUSE_S)
        raise ConnectionError(f"No rank remains of the job that rank {self.rank} was to join.")

    def _send(self, ranks: Iterable[int], message: Message) -> None:
        for rank in [rank for rank in ranks if rank in self._watched]:
            # Ignore a failed send: a peer counts as lost only once its last messages are read,
            # since one may be "out".
            with contextlib.suppress(OSError):
                send_message(self._watched[rank], {"epoch": self.epoch, **message})

    def _read(self, rank: int) -> Message:
        """Returns the next message of a rank; empty if the rank is lost."""
        try:
            message = receive_message(self._watched[rank])
        except OSError as error:
            _log.info("Rank %d has lost %s: %r", self.rank, self.describe([rank]), error)
            # An unreachable process may be alive; so may one that has given up on this rank and
            # closed the connection.
            is_ended = error.errno not in _UNREACHABLE and has_ended(self._addresses[rank])
            self._forget(rank, is_ended=is_ended)
            return {}
        if "out" in message:
            self._is_evicted = True
        if "here" in message:
            self._reports[rank] = message["here"]
        if "failed" in message:
            self.failures[rank] = time.monotonic(), message["failed"]
        if "vote" in message:
            self.on_vote(rank, message["vote"])
        if "leave" in message:
            self._forget(rank, is_ended=True)
        return message

    def _forget(self, rank: int, *, is_ended: bool = False) -> None:
        if is_ended:
            self._ended.add(rank)
        if connection := self._watched.pop(rank, None):
            connection.close()
