"""The Raft log that replicates the roster among the members."""

import errno
import logging
import pathlib
from collections.abc import Sequence

from pysyncobj import replicated, SyncObj, SyncObjConf, SyncObjException
from pysyncobj.node import TCPNode

from tfdist.cli.member.roster import Roster
from tfdist.cli.member.transport import MemberTransport

_CHANGE_S = 5.0
_NEVER = 10**9


class Log(SyncObj):
    """A replicated roster; a change is committed once a majority has it.

    Raft is Ongaro's and Ousterhout's, "In Search of an Understandable Consensus Algorithm" (2014).

    Args:
        address: This member's host:port. It has no vote unless it is among `peers`.
        peers: The addresses of the voting members.
        key: The shared secret that encrypts their traffic.
        file: The journal, which survives a restart of this member.
    """

    def __init__(self, address: str, peers: Sequence[str], key: str, file: pathlib.Path) -> None:
        votes = address in peers
        others = [peer for peer in peers if peer != address]
        file.parent.mkdir(parents=True, exist_ok=True)
        settings = SyncObjConf(
            journalFile=str(file) if votes else None,
            logCompactionMinEntries=_NEVER,
            logCompactionMinTime=_NEVER,
            leaderFallbackTimeout=2.0,
            autoTickPeriod=0.02,
        )
        # PySyncObj logs tracebacks even for errors that it retries.
        logging.getLogger("pysyncobj").setLevel(logging.CRITICAL)
        try:
            transport = MemberTransport(address if votes else "", others, key)
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
            raise OSError(
                f"The port of {address} is in use, by another program or because this member "
                "already runs."
            ) from error
        self.roster = Roster()
        super().__init__(address if votes else None, others, settings, transport=transport)
        self.addOnTickCallback(transport.poll)

    @property
    def has_majority(self) -> bool:
        """Whether this member is part of a majority that has elected a leader."""
        return bool(self.isReady() and self.hasQuorum and self.getStatus()["leader"])

    def is_reachable(self, member: str) -> bool:
        """Returns whether another member is connected."""
        return bool(self.isNodeConnected(TCPNode(member)))

    def change(self, name: str, *arguments: object) -> bool:
        """Calls a method of the roster on all members; returns whether the change was committed."""
        try:
            self._change(name, *arguments, sync=True, timeout=_CHANGE_S)
        except SyncObjException:
            return False
        return True

    @replicated
    def _change(self, name: str, *arguments: object) -> None:
        getattr(self.roster, name)(*arguments)
