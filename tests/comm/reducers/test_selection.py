"""Which reducer is selected for a backend, a topology and the devices.

The reducers are tested elsewhere.
"""

import pytest

from tests.support.errors import refused
from tfdist.cluster.topology import Topology
from tfdist.comm.backends.communicator import Communicator
from tfdist.comm.backends.local import LocalBackend, LocalControlPlane
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.reducers.hierarchical import HierarchicalReducer
from tfdist.comm.reducers.native import NativeReducer
from tfdist.comm.reducers.selection import create_reducer
from tfdist.errors import InvalidArgumentError


class FakeGroup(Subgroup):
    reduce_scatter = all_reduce = all_gather = all_to_all = None

    def __init__(self, size):
        self.size = size
        self.rank = 0


class Backend(LocalBackend):
    """Looks like Horovod."""

    name = "horovod"
    size = 4
    has_subgroups = True

    def group(self, groups):
        return FakeGroup(len(groups[0]))


NESTED = Topology(("a", "a", "b", "b"), (1,) * 4)
FLAT = Topology(("a", "b", "c", "d"), (1,) * 4)
UNEVEN = Topology(("a", "a", "a", "b"), (1,) * 4)


@pytest.mark.parametrize(
    ("topology", "algorithm", "on_gpus", "kind"),
    [
        (NESTED, "auto", False, "grouped"),
        (NESTED, "engine", False, "packed"),
        (FLAT, "auto", False, "packed"),
        (UNEVEN, "auto", False, "packed"),
        (NESTED, "auto", True, "unpacked"),
        (NESTED, "engine", True, "unpacked"),
        (FLAT, "auto", True, "unpacked"),
        (NESTED, "hierarchical", True, "grouped"),
    ],
)
def test_a_backend_without_point_to_point_messages(topology, algorithm, on_gpus, kind):
    reducer = create_reducer(
        Communicator(LocalControlPlane(), Backend()), topology, algorithm, on_gpus
    )
    assert kind == (
        "grouped"
        if isinstance(reducer, HierarchicalReducer)
        else "unpacked"
        if reducer._packer is None
        else "packed"
    )


def test_hierarchical_needs_even_hosts():
    with refused(InvalidArgumentError, algorithm="hierarchical"):
        create_reducer(
            Communicator(LocalControlPlane(), Backend()), UNEVEN, "hierarchical", on_gpus=False
        )


def test_one_process_accepts_any_algorithm():
    reducer = create_reducer(
        Communicator(LocalControlPlane(), LocalBackend()),
        Topology(("a",), (1,)),
        "hierarchical",
        on_gpus=False,
    )
    assert isinstance(reducer, NativeReducer)
