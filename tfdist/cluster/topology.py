"""The topology of a job: hosts x processes x devices."""

import dataclasses

from tfdist.errors import InvalidArgumentError


@dataclasses.dataclass(frozen=True)
class Topology:
    """Where each rank runs and how many devices it holds.

    ```
    hosts=("a", "a", "b", "b"), devices=(1, 1, 1, 1)    2 hosts x 2 processes x 1 device
    hosts=("a", "b"),           devices=(2, 2)          2 hosts x 1 process x 2 devices
    ```

    Args:
        hosts: The host name of each rank, by rank.
        devices: The number of devices of each rank, by rank; each at least 1.

    Example:
        >>> topology = Topology(hosts=("a", "a", "b"), devices=(1, 1, 1))
        >>> topology.num_hosts, topology.local_rank(1)
        (2, 1)
    """

    hosts: tuple[str, ...]
    devices: tuple[int, ...]

    @property
    def size(self) -> int:
        """The number of processes."""
        return len(self.hosts)

    @property
    def num_hosts(self) -> int:
        """The number of different hosts."""
        return len(set(self.hosts))

    @property
    def groups(self) -> list[tuple[int, ...]]:
        """The ranks of each host, in the order of the hosts' first ranks."""
        return [self.ranks_on(host) for host in dict.fromkeys(self.hosts)]

    @property
    def is_even(self) -> bool:
        """Whether every host runs the same number of processes."""
        return len({len(ranks) for ranks in self.groups}) == 1

    @property
    def num_replicas(self) -> int:
        """The number of devices of all ranks."""
        return sum(self.devices)

    def ranks_on(self, host: str) -> tuple[int, ...]:
        """Returns the ranks that run on one host, ascending."""
        return tuple(rank for rank, name in enumerate(self.hosts) if name == host)

    def local_rank(self, rank: int) -> int:
        """Returns the index of a rank among those of its host."""
        return self.ranks_on(self.hosts[rank]).index(rank)

    def turn(self, rank: int) -> int:
        """Returns the phase in which a rank runs the code inside `chief_first`.

        Rank 0 runs in phase 0, the first rank of every other host in phase 1, and all remaining
        ranks in phase 2.
        """
        if rank == 0:
            return 0
        return 1 if self.local_rank(rank) == 0 else 2

    def local_size(self, rank: int) -> int:
        """Returns the number of ranks on this rank's host."""
        return len(self.ranks_on(self.hosts[rank]))

    def __str__(self) -> str:
        processes = sorted({self.local_size(rank) for rank in range(self.size)})
        counts = (
            (str(self.num_hosts), "host", "hosts"),
            ("/".join(map(str, processes)), "process", "processes"),
            ("/".join(map(str, sorted(set(self.devices)))), "device", "devices"),
        )
        return " x ".join(f"{count} {one if count == '1' else many}" for count, one, many in counts)


def device_share(count: int, local_rank: int, local_size: int) -> range:
    """Returns the indices of a host's devices that one of its processes gets.

    The numbers of devices that the processes get differ by at most one.

    Example:
        >>> [list(device_share(5, rank, 2)) for rank in range(2)]
        [[0, 1], [2, 3, 4]]
    """
    if count < local_size:
        raise InvalidArgumentError(
            "Each process of a host needs its own GPU: start fewer, or pass `devices=`.",
            processes=local_size,
            GPUs=count,
        )
    return range(local_rank * count // local_size, (local_rank + 1) * count // local_size)


def has_cores_to_spare(cores: int, processes: int) -> bool:
    """Returns whether each process of a host can spare a core for a busy-polling thread."""
    return cores >= 4 * processes
