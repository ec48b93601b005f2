"""The membership of a job, as one rank sees it."""

from __future__ import annotations

import dataclasses

from tfdist.cluster.topology import Topology


@dataclasses.dataclass(frozen=True)
class World:
    """The ranks and replicas of a job, as one rank sees them: the only source of their numbers.

    ```
    2 ranks with 2 replicas each      rank 0   rank 1
    replicas, and shards of a batch   0  1     2  3
    ```

    Args:
        rank: This process's rank, from 0.
        topology: Where each rank is, and how many replicas it has.
        is_elastic: Whether ranks may leave and join while a traced graph is in use. Defaults to
            `False`.
        in_local_step: Whether this is a local step, during which the job's other ranks are hidden.
            Defaults to `False`.

    Example:
        >>> world = World(1, Topology(("a", "b"), (2, 2)))
        >>> world.parts, world.num_replicas
        ([2, 3], 4)
    """

    rank: int
    topology: Topology
    is_elastic: bool = False
    in_local_step: bool = False

    @property
    def size(self) -> int:
        """The number of processes."""
        return self.topology.size

    @property
    def is_alone(self) -> bool:
        """Whether this is the only process, and none can join."""
        return self.size == 1 and not self.is_elastic

    @property
    def may_be_chief(self) -> bool:
        """Whether this is rank 0, or becomes it if all lower ranks are lost."""
        return self.rank == 0 or self.is_elastic

    @property
    def has_peers(self) -> bool:
        """Whether the job has other processes, including hidden ones and ones that may join."""
        return self.size > 1 or self.is_elastic or self.in_local_step

    @property
    def has_other_replicas(self) -> bool:
        """Whether the job has other replicas, including hidden ones and ones that may join."""
        return self.num_replicas > 1 or self.is_elastic or self.in_local_step

    @property
    def splits_batches(self) -> bool:
        """Whether a step's batch is divided among several replicas, or may be once ranks join.

        Unlike `has_other_replicas`, this ignores the ranks that are hidden during a local step.
        """
        return self.num_replicas > 1 or self.is_elastic

    @property
    def alone(self) -> World:
        """A world of only this rank, for a local step: a step without the other ranks."""
        here = Topology((self.topology.hosts[self.rank],), (self.num_local,))
        return World(0, here, in_local_step=True)

    @property
    def num_local(self) -> int:
        """The number of this rank's replicas."""
        return self.topology.devices[self.rank]

    @property
    def num_replicas(self) -> int:
        """The number of all ranks' replicas."""
        return self.topology.num_replicas

    @property
    def first_replica(self) -> int:
        """The global index of this rank's first replica."""
        return sum(self.topology.devices[: self.rank])

    @property
    def parts(self) -> list[int]:
        """The indices of the batch shards of this rank's replicas."""
        return [self.first_replica + local for local in range(self.num_local)]
