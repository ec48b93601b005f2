"""How tensors are sent."""

import abc
from collections.abc import Sequence
from typing import Any

from tfdist.comm.backends.membership import Membership
from tfdist.comm.backends.p2p.transport import Transport
from tfdist.comm.backends.subgroup import Subgroup


class Backend(abc.ABC):
    """Moves tensors between the processes of a job, in a `tf.function` and eagerly.

    To add one, write a module with this, a `ControlPlane` and `connect(launch)`, which returns both, and name it in `tfdist/cluster/backends.py`.

    Attributes:
        name: What a user writes, such as "mpi".
        size: The number of processes.
        in_order: Whether operations must run one after the other in the same order on every rank.
        sum_dtypes: The dtype names that the engine adds; others travel as one of them.
        has_subgroups: Whether `group` can be called for some of the ranks.
        transport: Messages from rank to rank, on which plans run; None if the engine has none.
        members: Regroups the ranks when some have gone or want to join; None where their number stays.
        hosts: Where each rank is, if TensorFlow is to connect the GPUs; else empty.
        place_on_host: Which process of its host this is, and how many there are, if messages start TensorFlow, which after that
            takes no other GPUs; else None, and ranks ask each other.
    """

    name: str
    size: int
    in_order: bool = False
    has_subgroups: bool = False
    transport: Transport | None = None
    members: Membership | None = None
    hosts: tuple[str, ...] = ()
    place_on_host: tuple[int, int] | None = None
    sum_dtypes: frozenset[str] = frozenset({"float32", "float64", "int32", "int64"})

    @property
    def is_elastic(self) -> bool:
        """Whether the number of ranks may change."""
        return self.members is not None

    @property
    def is_joining(self) -> bool:
        """Whether this process is about to join others that are at work."""
        return self.members is not None and self.members.is_joining

    @property
    def is_alone(self) -> bool:
        """Whether there is no other process, and none will come."""
        return self.size == 1 and not self.is_elastic

    @abc.abstractmethod
    def all_reduce(self, tensors: list[Any], name: str) -> list[Any]:
        """Sums each tensor over all ranks. All are of one dtype out of `sum_dtypes`; `name` is the same on all ranks."""

    def all_reduce_small(self, tensor: Any, name: str) -> Any:
        """The same for one tensor of a few kilobytes, which costs its latency; all ranks must call it in the same order."""
        return self.all_reduce([tensor], name)[0]

    @abc.abstractmethod
    def all_gather(self, tensor: Any, name: str) -> Any:
        """Concatenates tensors of all ranks along axis 0, by rank; their lengths may differ."""

    def group(self, groups: Sequence[Sequence[int]]) -> Subgroup:
        """Operations among the ranks of one group, of which each rank is in one; for engines without a transport."""
        raise NotImplementedError(f"{self.name!r} has no operations among some of the ranks.")
