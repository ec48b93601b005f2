"""Carries the vote on `stop_training` in an elastic job.

Other jobs send the vote through the mailbox of their backend, which an elastic job lacks.
"""

from collections.abc import Collection

from tfdist.comm.backends.mailbox import Message
from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh
from tfdist.comm.health.stop_vote import StopVote


class MeshVoteChannel:
    """The `VoteChannel` of one `fit` in an elastic job.

    Votes travel over the mesh, the connections by which ranks track the job's members. A rank reads
    these connections even while it waits in a collective.
    """

    def __init__(self, mesh: ElasticMesh, vote: StopVote, strategy_number: int, clock: int) -> None:
        self._mesh = mesh
        self._vote = vote
        self._strategy_number = strategy_number
        self._clock = clock
        mesh.on_vote = self._receive

    def clock(self) -> int:
        return self._clock

    def voters(self) -> Collection[int]:
        self._mesh.is_evicted()  # reads the pending messages
        return self._mesh.other_members

    def send_vote(self, message: Message) -> None:
        self._mesh.send_vote({**message, "strategy": self._strategy_number})

    def has_lost_voter(self, ranks: Collection[int], waited_s: float) -> bool:
        try:
            self._mesh.check_peers(ranks)
        except ConnectionError:
            return True
        return waited_s > self._mesh.drop_slow_s

    def _receive(self, rank: int, message: Message) -> None:
        # The strategies of a process share its mesh.
        if message["strategy"] == self._strategy_number:
            self._vote.receive(rank, message)
