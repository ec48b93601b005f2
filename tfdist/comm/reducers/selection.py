"""Selects the bucket reducer for a backend, a topology and the user's options."""

import logging
from collections.abc import Sequence

from tfdist.cluster.topology import Topology
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.communicator import Communicator
from tfdist.comm.backends.p2p.backend import PlannedSubgroup
from tfdist.comm.backends.p2p.measure import measure_network
from tfdist.comm.backends.p2p.plan_runner import PlannedAllReduce, PlanRunner
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.reducers.background import BackgroundReducer
from tfdist.comm.reducers.base import BucketReducer
from tfdist.comm.reducers.hierarchical import HierarchicalReducer
from tfdist.comm.reducers.native import NativeReducer
from tfdist.errors import InvalidArgumentError
from tfdist.plans.algorithms import choose, names_for, PLANS
from tfdist.plans.cost import Network
from tfdist.plans.plan import Plan

_log = logging.getLogger(__name__)

ALGORITHMS = ("auto", "engine", *PLANS)
Groups = Sequence[Sequence[int]]
"""Disjoint groups that cover all ranks."""


def create_reducer(
    communicator: Communicator, topology: Topology, algorithm: str, on_gpus: bool
) -> BucketReducer:
    """Creates the exact reducer for one of `ALGORITHMS`.

    This is a collective: every rank must call it. Raises `InvalidArgumentError` if the backend or
    the topology does not support the algorithm.
    """
    backend = communicator.backend
    planned = [
        name
        for name in names_for(topology.groups)
        if backend.transport is not None or name == "hierarchical"
    ]
    if topology.size > 1 and algorithm not in ("auto", "engine", *planned):
        raise InvalidArgumentError(
            f"The backend {backend.name!r} on {topology} supports {['auto', 'engine', *planned]}; "
            "other algorithms need communicator='mpi' or 'tcp', and 'hierarchical' needs the "
            "same number of processes on each host.",
            algorithm=algorithm,
        )
    if backend.transport is not None and algorithm != "engine":
        return BackgroundReducer(Planner(communicator, algorithm).all_reduce_for(topology))
    is_nested = (
        backend.has_subgroups and 1 < topology.num_hosts < topology.size and topology.is_even
    )
    if topology.size > 1 and (
        algorithm == "hierarchical" or (algorithm == "auto" and is_nested and not on_gpus)
    ):
        return HierarchicalReducer(*create_subgroups(backend, topology))
    # NCCL knows the hosts itself, and nothing has to leave the GPUs.
    return NativeReducer(backend, packed=backend.transport is not None or not on_gpus)


class Planner:
    """A factory of all-reduces by one of `PLANS`; "auto" takes the fastest on the `network`."""

    def __init__(self, communicator: Communicator, algorithm: str) -> None:
        self._communicator = communicator
        self._algorithm = algorithm
        self.network: Network | None = None

    def all_reduce_for(self, topology: Topology) -> PlannedAllReduce:
        """Creates the all-reduce over the current ranks, given their topology.

        This is a collective: every rank must call it.
        """
        # With two ranks no other plan sends less, or in fewer rounds.
        is_auto = self._algorithm == "auto" and topology.size > 2
        fixed = self._algorithm
        if is_auto and self.network is None:
            self.network = measure_network(self._communicator, topology)
            _log.info("Measured %s", self.network)
        # "hierarchical" may no longer fit after a rank was lost.
        if fixed not in names_for(topology.groups):
            fixed = "ring"

        def make_plan(length: int, itemsize: int) -> Plan:
            if is_auto and self.network:
                name = choose(topology.groups, length * itemsize, self.network)
            else:
                name = fixed
            return PLANS[name](topology.groups, length)

        transport = self._communicator.backend.transport
        runner = PlanRunner(transport, is_one_host=topology.num_hosts == 1)  # type: ignore[arg-type]
        return PlannedAllReduce(runner, make_plan)


def by_host(topology: Topology, groups: Groups) -> tuple[Groups, Groups]:
    """Divides each group by host, and by local rank.

    If a group is spread unevenly over its hosts, each rank counts as a host.
    """
    inside = list[Sequence[int]]()
    across = list[Sequence[int]]()
    for group in map(set, groups):
        hosts = []
        for host_ranks in topology.groups:
            members = tuple(rank for rank in host_ranks if rank in group)
            if members:
                hosts.append(members)
        if len(set(map(len, hosts))) != 1:
            hosts = [(rank,) for rank in sorted(group)]
        inside += hosts
        across += [list(ranks) for ranks in zip(*hosts, strict=True)]
    return inside, across


def create_subgroups(
    backend: Backend, topology: Topology, groups: Groups = ()
) -> tuple[Subgroup, Subgroup]:
    """Creates the subgroups of this host's ranks, and of this local rank on each host.

    This is a collective: every rank must call it. With `groups`, both stay within this rank's
    group.
    """
    inside, across = by_host(topology, groups or [range(topology.size)])
    return create_subgroup(backend, inside), create_subgroup(backend, across)


def create_subgroup(backend: Backend, groups: Groups) -> Subgroup:
    """Returns this rank's subgroup among disjoint groups; all ranks must call it."""
    if backend.transport is None:
        return backend.group(groups)
    return PlannedSubgroup(backend.transport.among(groups))
