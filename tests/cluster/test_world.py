import pytest

from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World


@pytest.mark.parametrize(
    ("rank", "devices", "first", "parts"),
    [
        (0, (1,), 0, [0]),
        (0, (3,), 0, [0, 1, 2]),
        (1, (1, 1), 1, [1]),
        (0, (2, 2, 2), 0, [0, 1]),
        (2, (2, 1, 2), 3, [3, 4]),
    ],
)
def test_replica_and_shard_indices(rank, devices, first, parts):
    world = World(rank, Topology(tuple(map(str, devices)), devices))
    assert (world.size, world.num_local, world.num_replicas) == (
        len(devices),
        len(parts),
        sum(devices),
    )
    assert (world.first_replica, world.parts) == (first, parts)
