"""The interface of a communication backend."""

from __future__ import annotations

import abc
from collections.abc import Sequence
from typing import TYPE_CHECKING

from tfdist.comm.backends.p2p.transport import Transport
from tfdist.comm.backends.subgroup import Subgroup

if TYPE_CHECKING:  # the command line imports this module without TensorFlow
    import tensorflow as tf

    from tfdist.comm.backends.membership import Membership


class Backend(abc.ABC):
    """Collectives on tensors between the processes of a job, in a `tf.function` and eagerly.

    To add a backend, write a module whose `connect(launch)` returns a `ControlPlane` and a
    `Backend`, and register it in `tfdist.cluster.backends.BACKENDS`.

    Attributes:
        name: The value of `communicator=`, such as "mpi".
        size: The number of processes.
        in_order: Whether collectives must run one at a time, in the same order on every rank.
        sum_dtypes: The dtypes that it can all-reduce; others are cast to one of them.
        has_subgroups: Whether `group` supports a subset of the ranks.
        device_subgroups: The subgroups between devices that it has created.
        transport: Point-to-point messages, on which tfdist runs its own collective schedules
            (plans); None if the backend has no such messages.
        members: Reconfigures the job when ranks leave or join; None unless it is elastic.
        hosts: The address of each rank's host, where the launcher has given them; else empty.
        gathers_equal_lengths: Whether an all-gather pads the tensors to one length, and so must
            first exchange their lengths.
        has_gpu_kernels: Whether this backend's collectives take tensors on GPUs.
        local_rank_and_size: The local rank and local size, if a message would initialize TensorFlow
            and fix its GPUs; else None.
    """

    name: str
    size: int
    in_order: bool = False
    has_subgroups: bool = False
    has_gpu_kernels: bool = False
    gathers_equal_lengths: bool = False
    device_subgroups: Sequence[Subgroup] = ()
    transport: Transport | None = None
    members: Membership | None = None
    hosts: tuple[str, ...] = ()
    local_rank_and_size: tuple[int, int] | None = None
    sum_dtypes: frozenset[str] = frozenset({"float32", "float64", "int32", "int64"})

    @property
    def host(self) -> Backend:
        """The backend for host arrays, and for threads other than the one that runs the step."""
        return self

    def once_queued(self, awaited: list[tf.Tensor]) -> list[tf.Tensor]:
        """Returns tensors that are ready at about the time when a collective has been queued.

        `awaited` are the tensors that the collective waits for. GPU kernels that are queued after
        the collective can overlap with it, so they should wait for the returned tensors.
        """
        return awaited

    @property
    def is_elastic(self) -> bool:
        """Whether the number of ranks may change."""
        return self.members is not None

    @property
    def is_joining(self) -> bool:
        """Whether this process is about to join a running job."""
        return self.members is not None and self.members.is_joining

    @property
    def is_alone(self) -> bool:
        """Whether there is no other process, and none can join."""
        return self.size == 1 and not self.is_elastic

    @abc.abstractmethod
    def all_reduce(self, tensors: list[tf.Tensor], name: str) -> list[tf.Tensor]:
        """Sums each tensor over all ranks.

        All tensors have the same dtype, one of `sum_dtypes`; `name` is the same on all ranks.
        """

    def all_reduce_small(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        """All-reduces a latency-bound tensor of a few kilobytes.

        All ranks must call it in the same order.
        """
        return self.all_reduce([tensor], name)[0]

    @abc.abstractmethod
    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        """Concatenates tensors of all ranks along axis 0, by rank; their lengths may differ."""

    def group(self, groups: Sequence[Sequence[int]]) -> Subgroup:
        """Returns the subgroup that contains this rank, out of several disjoint groups of ranks.

        Only a backend without a `transport` implements this method. This is a collective: every
        rank must call it.
        """
        raise NotImplementedError(f"The backend {self.name!r} has no subgroups.")
