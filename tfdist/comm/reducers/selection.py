"""Which way of summing a bucket fits an engine, a topology and what the user wants."""

import logging
from collections.abc import Sequence

from tfdist.cluster.topology import Topology
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.communicator import Communicator
from tfdist.comm.backends.p2p.backend import PlannedSubgroup
from tfdist.comm.backends.p2p.measure import measure_network
from tfdist.comm.backends.p2p.plan_runner import PlanRunner
from tfdist.comm.backends.p2p.planned_all_reduce import PlannedAllReduce
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.reducers.background import BackgroundReducer
from tfdist.comm.reducers.base import BucketReducer
from tfdist.comm.reducers.hierarchical import HierarchicalReducer
from tfdist.comm.reducers.low_rank import LowRankReducer
from tfdist.comm.reducers.native import NativeReducer
from tfdist.comm.reducers.to_owner import OwnerReducer
from tfdist.compression import COMPRESSORS, PowerSGD
from tfdist.plans.algorithms import names_for, PLANS
from tfdist.plans.choice import choose
from tfdist.plans.cost import Network
from tfdist.plans.plan import Plan

_log = logging.getLogger(__name__)

ALGORITHMS = ("auto", "engine", *PLANS)


def create_reducer(communicator: Communicator, topology: Topology, algorithm: str, on_gpus: bool) -> BucketReducer:
    """The exact sum, by one of `ALGORITHMS`.

    Raises:
        ValueError: If the engine, or the topology, has no such algorithm.
    """
    _check(communicator.backend, topology, algorithm)
    backend = communicator.backend
    if backend.transport is not None and algorithm != "engine":
        return BackgroundReducer(Planner(communicator, algorithm).all_reduce_for(topology))
    is_nested = backend.has_subgroups and 1 < topology.num_hosts < topology.size and topology.is_even
    if topology.size > 1 and (algorithm == "hierarchical" or (algorithm == "auto" and is_nested and not on_gpus)):
        return HierarchicalReducer(*create_subgroups(backend, topology))
    # NCCL knows the hosts itself, and nothing has to leave the GPUs.
    return NativeReducer(backend, packed=backend.transport is not None or not on_gpus)


class Planner:
    """Makes sums by plans of ours: by one of `PLANS`, or for "auto" by the fastest.

    Attributes:
        network: What "auto" goes by; None until it was measured.
    """

    def __init__(self, communicator: Communicator, algorithm: str) -> None:
        self._communicator, self._algorithm = communicator, algorithm
        self.network: Network | None = None

    def all_reduce_for(self, topology: Topology) -> PlannedAllReduce:
        """The sum over the ranks of a topology, which are those that there are; all must call it."""
        # With two ranks no other plan sends less, or in fewer rounds.
        is_auto, fixed = self._algorithm == "auto" and topology.size > 2, self._algorithm
        if is_auto and self.network is None:
            self.network = measure_network(self._communicator, topology)
            _log.info("Measured %s", self.network)
        if fixed not in names_for(topology.groups):  # "hierarchical" may fit no more when a rank is gone
            fixed = "ring"

        def make_plan(length: int, itemsize: int) -> Plan:
            name = choose(topology.groups, length * itemsize, self.network) if is_auto and self.network else fixed
            return PLANS[name](topology.groups, length)

        return PlannedAllReduce(PlanRunner(self._communicator.backend.transport), make_plan)  # type: ignore[arg-type]


def create_compressed_reducer(
    backend: Backend, topology: Topology, compression: str | PowerSGD, exact: BucketReducer
) -> BucketReducer:
    """The sum that is compressed between hosts."""
    if isinstance(compression, PowerSGD):
        return LowRankReducer(compression, exact)
    return HierarchicalReducer(*create_subgroups(backend, topology), COMPRESSORS[compression]())


def create_owner_reducer(backend: Backend, topology: Topology, groups: Sequence[Sequence[int]]) -> OwnerReducer:
    """Sums what one rank of each group needs; the groups are all ranks, or those of each host."""
    if len(groups) == 1:
        return OwnerReducer(create_subgroup(backend, groups))
    return OwnerReducer(*create_subgroups(backend, topology))


def create_subgroups(backend: Backend, topology: Topology) -> tuple[Subgroup, Subgroup]:
    """The ranks of this host, and those with this rank's place on each host; uneven hosts count as one rank each."""
    inside = topology.groups if topology.is_even else [(rank,) for rank in range(topology.size)]
    across = [list(ranks) for ranks in zip(*inside, strict=True)]
    return create_subgroup(backend, inside), create_subgroup(backend, across)


def create_subgroup(backend: Backend, groups: Sequence[Sequence[int]]) -> Subgroup:
    """This rank's group among some that have no rank in common; all ranks must call it."""
    if backend.transport is None:
        return backend.group(groups)
    return PlannedSubgroup(backend.transport.among(groups))


def _check(backend: Backend, topology: Topology, algorithm: str) -> None:
    if topology.size == 1:
        return
    known = ["auto", "engine", *names_for(topology.groups)]
    if backend.transport is None:
        known = [name for name in known if name in ("auto", "engine", "hierarchical")]
    if algorithm not in known:
        raise ValueError(
            f"The engine {backend.name!r} on {topology} can sum by {known}; plans need communicator='mpi' or 'tensorflow', and "
            f"'hierarchical' the same number of processes on each host. Received: algorithm={algorithm!r}."
        )
