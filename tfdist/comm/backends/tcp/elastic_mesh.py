"""Connections between ranks that may end, and be joined by others, while they work."""

import contextlib
import errno
import logging
import select
import socket
import threading
import time
import zlib
from collections.abc import Collection, Iterable, Sequence
from typing import Any

from tfdist.comm.backends.tcp.control_messages import readable, receive_word, send_word, Word
from tfdist.comm.backends.tcp.join_requests import ASK, Guests
from tfdist.comm.backends.tcp.mesh import Mesh, set_options
from tfdist.comm.backends.tcp.quorum import check_reach, has_ended, LeftOutError

_log = logging.getLogger(__name__)

_ENTER_S = 10.0
_GONE_AFTER_S = 5.0
_OUT_OF_REACH = (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.ENETUNREACH, errno.ENETDOWN)
_LOOK_AFTER_MS = 1000
_PAUSE_S = 0.1
_RINGS = 64  # bytes, more than there are threads


class ElasticMesh(Mesh):
    """A mesh whose ranks agree among themselves who is there, when one has ended or wants to join; nobody stands above them.

    ```
    who misses one    tells all to stop                                  "stop"
    each rank         tells the first that it can reach what it knows    "here"
    the first         waits for all that it can reach, and tells them    "list"
    ```

    If the first one ends meanwhile, the next is first. A list may be out of date when it comes: whoever finds that out begins
    again, and all others with it. Ranks keep their numbers here, so that a late word is never taken for another rank's.

    A guest calls any rank, asks what it must know, waits until it is on a list, and then connects with all that are.

    A process that has ended closes its connections, after "leave" if it was done; a network that is cut does not. Of two parts
    that cannot reach each other, the larger goes on, or, of equal ones, that with the lowest rank. Who is left out hears "out".

    Args:
        rank, addresses, timeout_s: See `Mesh`.
        is_joining: Whether the others are at work already.
        silence_s: How long a machine may be out of reach before it counts as gone.

    Attributes:
        epoch: How often the ranks have agreed.
        is_broken: Whether a rank has been missed since they did.
        is_joining: The same.
        guests: Those who have called this rank.
    """

    pause_s = 0.005  # the others are at work already

    def __init__(
        self, rank: int, addresses: Sequence[str], timeout_s: float, *, is_joining: bool = False, silence_s: float = 15.0
    ) -> None:
        self.epoch, self.is_broken, self._is_out = 0, False, False
        self.is_joining, self._silence_s = is_joining, silence_s
        self._members, self._ended = set(range(len(addresses))), set[int]()
        self._heard: dict[int, Word] = {}  # what others have said when they were told to stop
        self._host: socket.socket | None = None
        self._looking = threading.Lock()
        self._bell, self._bell_rope = socket.socketpair()
        self._alarm = select.epoll() if hasattr(select, "epoll") else None
        if self._alarm is not None:
            self._alarm.register(self._bell, select.EPOLLIN)
            self.alarm = self._alarm.fileno()
        super().__init__(rank, addresses, timeout_s)
        self.guests = Guests(self._came)

    def _meet(self, timeout_s: float) -> dict[int, socket.socket]:
        self._job = zlib.crc32(self._addresses[0].encode())  # the others are not always the same
        return {} if self.is_joining else self._watch(super()._meet(timeout_s))

    def _watch(self, connections: dict[int, socket.socket]) -> dict[int, socket.socket]:
        third_s = max(1, round(self._silence_s / 3))
        for connection in connections.values():
            connection.setblocking(True)  # who is late has not ended
            # Without the first, a host that is gone is asked for a quarter of an hour to take the last word.
            set_options(connection, TCP_USER_TIMEOUT=2000 * third_s, TCP_KEEPIDLE=third_s, TCP_KEEPINTVL=third_s)
            if self._alarm is not None:
                self._alarm.register(connection, select.EPOLLIN)
        return connections

    def close(self) -> None:
        super().close()
        for each in (self._bell, self._bell_rope, self._alarm, self._host):
            if each is not None:
                each.close()

    # While they work ---------------------------------------------------------------------------------------------------------

    def look(self, awaited: Collection[int] = ()) -> None:
        """Raises `ConnectionError` unless all ranks go on; one that has taken leave is missed only if it is `awaited`."""
        if self.is_left_out(unless_broken=True) or self.is_broken or self._ended.intersection(awaited):
            self.note_broken()
            raise ConnectionError("A rank has ended, or misses another one.")

    def is_left_out(self, *, unless_broken: bool = False) -> bool:
        """Reads all that the others have said; returns whether they go on without this rank."""
        with self._looking:
            watched = {} if unless_broken and self.is_broken else self._watched  # another thread may be about to agree
            while ranks := readable(watched, 0):
                # A late word of an epoch that is over is forgotten; one who waits for this rank is not.
                if not (word := self._read(ranks[0])) or ("stop" in word and word["epoch"] == self.epoch):
                    self.note_broken()
        return self._is_out

    def leave_group(self) -> None:
        """Lets the others finish what this rank has finished, though it ends; who wants more of it finds its connection broken."""
        with self._looking:
            self._tell(self._watched, {"leave": True})

    def note_broken(self) -> None:
        if not self.is_broken:
            self.is_broken = True
            self._bell_rope.send(b"!")  # other threads wait as well

    def own_address(self) -> str:
        """This host's address, as other ranks know it; those of this host may know another one."""
        found = [connection.getsockname()[0].removeprefix("::ffff:") for connection in self._watched.values()]
        return next((address for address in found if not address.startswith("127.")), "127.0.0.1")

    def hosts(self) -> set[str]:
        """The addresses of all ranks, as this one reaches them."""
        return {self.own_address(), *(each.getpeername()[0].removeprefix("::ffff:") for each in self._watched.values())}

    def own_port(self) -> int:
        """Where this process is called."""
        return int(self._listener.getsockname()[1])

    # To agree ----------------------------------------------------------------------------------------------------------------

    def agree(self, news: Any, *, admits: bool = False) -> dict[int, Any]:
        """Finds out which ranks go on; each of them must call it.

        Args:
            news: What the others must know of this rank; plain values.
            admits: Whether guests are let in; the same on all ranks, which then come by themselves.

        Returns:
            What each of them has said, by its number in this mesh; None for guests, which come last: the first one can tell them.

        Raises:
            LeftOutError: If the others go on without this rank.
            ConnectionError: If a guest does not come.
        """
        if not admits:
            self._tell(self._watched, {"stop": True})
        words = None
        while words is None:
            if self._is_out:
                raise LeftOutError(
                    f"The other ranks go on without rank {self.rank}, which they could not reach, or waited for too long."
                )
            first = min([self.rank, *self._watched])
            said = {"news": news, "epoch": self.epoch, "channel": self._next_channel, "ended": sorted(self._ended)}
            said["guests"] = dict(self.guests.ready) if admits else None
            words = self._lead(said) if first == self.rank else self._follow(first, said)
        self.guests.let_in(words["guests"], words)
        return self._go_by(words, [int(rank) for rank in words["guests"]])

    def _lead(self, said: Word) -> Word | None:
        """What this rank, the first, tells the others; None if they go on without it."""
        end_s = time.monotonic() + self.patience_s
        while missing := self._watched.keys() - self._heard.keys():
            ranks = readable({rank: self._watched[rank] for rank in missing}, _LOOK_AFTER_MS)
            if not ranks and time.monotonic() > end_s:  # where something is still to be read, this rank may be the late one
                self._leave_out(missing)
            for rank in ranks:
                self._read(rank)
                if self._is_out:
                    return None
        found = {self.rank: said, **{rank: self._heard[rank] for rank in self._watched}}
        ended = {rank for each in found.values() for rank in each["ended"]} | self._ended
        try:
            check_reach(found, self._members - found.keys() - ended)
        except LeftOutError:
            self._tell(found, {"out": True})
            raise
        told = [each["guests"] for each in found.values()]
        guests = {} if None in told else {rank: address for each in told for rank, address in each.items()}
        words: Word = {name: 1 + max(each[name] for each in found.values()) for name in ("epoch", "channel")}
        words |= {"list": {str(rank): each["news"] for rank, each in found.items()}, "guests": guests}
        words["addresses"] = {**{str(rank): self._addresses[rank] for rank in found}, **guests}
        self._tell(found, words)
        return words

    def _follow(self, first: int, said: Word) -> Word | None:
        """What the first rank has told; None if it has ended."""
        self._tell([first], {"here": said})
        # It may be late itself, and then wait for others.
        end_s = time.monotonic() + 2 * self.patience_s + _PAUSE_S
        while first in self._watched and not self._is_out:
            if readable({first: self._watched[first]}, _LOOK_AFTER_MS):
                if "list" in (word := self._read(first)):
                    self._part_from([rank for rank in self._watched if str(rank) not in word["list"]])
                    return word
            elif time.monotonic() > end_s:
                self._leave_out([first])
        return None

    def _leave_out(self, ranks: Collection[int]) -> None:
        names = ", ".join(self.name(rank) for rank in ranks)
        _log.warning("The others go on without those that have kept them waiting for %g s: %s.", self.patience_s, names)
        self._part_from(ranks)
        self._ended |= set(ranks)

    def _part_from(self, ranks: Collection[int]) -> None:
        """Tells them so: each may think that it is alone."""
        self._tell(ranks, {"out": True})
        for rank in ranks:
            self._forget(rank)

    def _go_by(self, words: Word, new: Sequence[int]) -> dict[int, Any]:
        """Connects with those that are new to this rank."""
        self.epoch, self._next_channel = words["epoch"], words["channel"]
        addresses = {int(rank): address for rank, address in words["addresses"].items()}
        self._addresses |= addresses
        self._members, self._ended, self._heard = set(addresses), set(), {}
        if self.is_broken:
            self._bell.recv(_RINGS)
            self.is_broken = False
        if new:
            try:
                self._watched |= self._watch(self.open(new, _ENTER_S))
            except TimeoutError as error:
                self._ended |= set(new)  # no part of a network that was cut
                self.note_broken()
                raise ConnectionError(str(error)) from error
        news = {int(rank): each for rank, each in words["list"].items()} | dict.fromkeys(map(int, words["guests"]))
        return dict(sorted(news.items(), key=lambda each: (each[1] is None, each[0])))

    # To join -----------------------------------------------------------------------------------------------------------------

    def ask(self, name: str) -> str:
        """Asks the others, as a guest, for something that they know; waits until one has time to answer."""
        return str(self._say_as_guest({"ask": name})["answer"])

    def enter(self) -> dict[int, Any]:
        """Asks the others to be let in, and waits until they do; returns the same as `agree`.

        Raises:
            ConnectionError: If none of them is there any more.
            LeftOutError: If one of them ends before this rank has reached it.
        """
        words = self._say_as_guest({"address": self._addresses[self.rank]})
        try:
            return self._go_by(words, [int(each) for each in (*words["list"], *words["guests"])])
        except ConnectionError as error:
            raise LeftOutError(f"Rank {self.rank} comes too late: {error}") from error

    def _say_as_guest(self, word: Word) -> Word:
        """What the others answer; raises `ConnectionError` if none of them is there any more."""
        end_s = time.monotonic() + _GONE_AFTER_S
        while time.monotonic() < end_s:
            for rank in range(self.rank):
                self._host = self._host or self._call(rank, ASK)
                if self._host is not None:
                    try:
                        self._host.setblocking(True)
                        send_word(self._host, word)
                        return receive_word(self._host)
                    except OSError:
                        self._host.close()  # that one has ended
                        self._host = None
            time.sleep(_PAUSE_S)
        raise ConnectionError(f"None of the ranks is there any more that rank {self.rank} was to join.")

    # Words -------------------------------------------------------------------------------------------------------------------

    def _tell(self, ranks: Iterable[int], word: Word) -> None:
        for rank in [rank for rank in ranks if rank in self._watched]:
            with contextlib.suppress(OSError):  # it is lost only when its last words are read: one may be "out"
                send_word(self._watched[rank], {"epoch": self.epoch, **word})

    def _read(self, rank: int) -> Word:
        """The next word of a rank; empty if it has ended."""
        try:
            word = receive_word(self._watched[rank])
        except OSError as error:
            _log.info("Rank %d has lost %s: %r", self.rank, self.name(rank), error)
            # A process that is out of reach may live; so may one that has given up this rank, and closed the connection.
            self._forget(rank, is_ended=error.errno not in _OUT_OF_REACH and has_ended(self._addresses[rank]))
            return {}
        self._is_out |= "out" in word
        if "here" in word:
            self._heard[rank] = word["here"]
        if "leave" in word:
            self._forget(rank, is_ended=True)
        return word

    def _forget(self, rank: int, *, is_ended: bool = False) -> None:
        if is_ended:
            self._ended.add(rank)
        if connection := self._watched.pop(rank, None):
            connection.close()
