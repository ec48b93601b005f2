"""What ranks read of a dataset is, put together, what one process reads.

With `TFDIST_ALL_LAYOUTS=1`, each dataset is read in each layout; else in one of those that have what the others have, by turns.
"""

import os

import numpy as np
import pytest
import tensorflow as tf

from tests.data.chains import CHAINS
from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.data.batches import pad_to_longest
from tfdist.data.datasets.chain import read_chain
from tfdist.data.datasets.global_input import GlobalInput
from tfdist.data.sharding_plan import plan_sharing

LAYOUTS = [(2, 2), (3, 1), (1, 2), (2, 1)]


def batches_of(make):
    tf.random.set_seed(1)
    return [tf.nest.map_structure(_rows, batch) for batch in make()]


def publish_variables(make, size, num_local):
    """The batches of all ranks, by the plans that they would have."""
    ranks = []
    for rank in range(size):
        tf.random.set_seed(1)
        plan = GlobalInput(make(), World(rank, Topology(tuple(map(str, range(size))), (num_local,) * size)))
        elements = [element if plan.elements == "marked parts" else (0, element) for element in plan.dataset]
        ranks.append([(int(mark), parts if num_local > 1 else (parts,)) for mark, parts in elements])
    for step in zip(*ranks, strict=True):
        assert len({mark for mark, _ in step}) == 1
        parts = [step[rank][1][local] for rank in range(size) for local in range(num_local)]
        if plan.padding:
            longest = max(part.shape[1] for part in parts)
            parts = [
                pad_to_longest((part,), plan.padding, lambda _, size=longest: tf.constant(size, tf.int64))[0] for part in parts
            ]
        yield tf.nest.map_structure(_join, *parts)


def _rows(component):
    if isinstance(component, tf.SparseTensor):
        return tf.sparse.to_dense(component).numpy().tolist()
    return component.to_list() if isinstance(component, tf.RaggedTensor) else component.numpy()


def _join(*parts):
    rows = list(map(_rows, parts))
    if isinstance(rows[0], list):
        return sum(rows, [])
    return np.concatenate(rows) if rows[0].ndim else rows[0]


@pytest.mark.parametrize("chain", CHAINS)
def test_ranks_read_what_one_process_reads(chain):
    make, is_shared = CHAINS[chain]
    assert plan_sharing(read_chain(make())).is_shared == is_shared
    expected = batches_of(make)
    turn = list(CHAINS).index(chain) % 2
    for size, num_local in LAYOUTS if os.environ.get("TFDIST_ALL_LAYOUTS") else LAYOUTS[turn : turn + 1]:
        found = list(publish_variables(make, size, num_local))
        assert len(found) == len(expected)
        for batch, whole in zip(found, expected, strict=True):
            tf.nest.map_structure(np.testing.assert_array_equal, batch, whole)


def rows_of(make_plan):
    return [part.numpy().tolist() for _, part in make_plan().dataset]


def test_a_dataset_that_is_read_again_goes_on_as_in_one_process():
    """Each `fit` makes a plan anew."""
    calls = []
    world = World(0, Topology(("a", "b"), (1, 1)))

    def count(number):
        return tf.ensure_shape(tf.numpy_function(lambda x: calls.append(1) or x, [number], tf.int64, stateful=False), [])

    tf.random.set_seed(1)
    shuffled = tf.data.Dataset.range(8).map(abs).shuffle(8, seed=1).batch(8)
    expected = [next(iter(shuffled)).numpy().tolist() for _ in range(3)]
    tf.random.set_seed(1)
    shuffled = tf.data.Dataset.range(8).map(abs).shuffle(8, seed=1).batch(8)
    assert [rows_of(lambda: GlobalInput(shuffled, world)) for _ in range(3)] == [[rows[:4]] for rows in expected]
    cached = tf.data.Dataset.range(8).map(count).batch(4).cache()
    for _ in range(3):
        assert rows_of(lambda: GlobalInput(cached, world)) == [[0, 1], [4, 5]]
    assert len(calls) == 4
