"""The subgroups of the process group, among fixed and among changing ranks."""

import pathlib

import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tfdist.comm.named_subgroup import all_ranks
from tfdist.comm.reducers.reducer_state import ReducerState

ROOT = pathlib.Path(__file__).parents[2]
GROUPS = [[0, 2], [1]]


@pytest.mark.slow(except_for=["mpi-3x1", "tensorflow-3x1"])
@pytest.mark.essential
@on_ranks(Layout(3, 1, "mpi"), Layout(3, 1, "horovod"), Layout(3, 1, "tensorflow", most=3))
def test_collectives_stay_within_the_subgroup():
    group = tfdist.HierarchicalStrategy().extended.group
    ranks = GROUPS[group.rank % 2]
    subgroup = group.split("parity", lambda _: GROUPS)
    assert (subgroup.rank, subgroup.size) == (ranks.index(group.rank), len(ranks))
    assert group["parity"] is subgroup
    if group.rank == 0:  # A connected subgroup is returned without a collective.
        assert group.split("parity", all_ranks) is subgroup

    @tf.function(autograph=False)
    def communicate(value):
        sums = subgroup.all_reduce_fused([value, tf.fill([2, 3], 10 * value)])
        with tf.control_dependencies(sums):
            return sums, subgroup.all_gather_uneven(tf.range(value))

    (scalar, matrix), gathered = communicate(tf.constant(group.rank + 1.0))
    total = sum(ranks) + len(ranks)
    assert scalar == total
    np.testing.assert_array_equal(matrix, np.full([2, 3], 10 * total))
    assert [part.numpy().tolist() for part in gathered] == [list(range(r + 1)) for r in ranks]
    group.barrier(lambda: "end the test")


@pytest.mark.essential
@on_ranks(Layout(2, 1, "tensorflow", most=2))
def test_local_steps_continue_alone_until_their_subgroups_are_connected():
    group = tfdist.HierarchicalStrategy().extended.group
    local = group.split("local", all_ranks, "local steps")
    background = group.split("background", all_ranks, "background")
    strict = group.split("strict", all_ranks)
    own = np.array([group.rank + 1, 1], np.float32)
    traced = tf.function(lambda values: local.all_reduce(values, "sum"), autograph=False)

    def assert_sums(expected):
        np.testing.assert_array_equal(traced(own), expected)
        future = background.begin_all_reduce(own.copy(), ReducerState())
        np.testing.assert_array_equal(future.result(), expected)

    assert_sums([3, 2])
    group.disconnect()
    assert group.is_cut_off
    assert_sums(own)

    for name in group.repairable:
        group.connect(name)
    assert not group.is_cut_off
    assert_sums([3, 2])
    assert traced.experimental_get_tracing_count() == 1

    assert not strict.is_connected
    stacked = group.split("strict", all_ranks).all_gather_stacked(own)
    np.testing.assert_array_equal(stacked, [[1, 1], [2, 1]])
    group.barrier(lambda: "end the test")


@pytest.mark.parametrize(
    "feature",
    ["callbacks", "tfdist/optimizers", "tfdist/pipeline", "tfdist/sharding", "tfdist/sync"],
)
def test_a_feature_leaves_changing_ranks_to_the_process_group(feature):
    files = list((ROOT / feature).rglob("*.py"))
    assert files
    for name in ("is_elastic", "TcpTransport"):
        assert not [file.name for file in files if name in file.read_text()]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "horovod"))
def test_a_rank_may_ignore_the_result_of_a_subgroup():
    group = tfdist.HierarchicalStrategy().extended.group
    subgroup = group.split("all", all_ranks)

    @tf.function
    def all_reduce(x):
        totals = [
            subgroup.all_reduce(x, "first"),
            group.in_order(lambda name: subgroup.all_reduce(2 * x, name)),
        ]
        return totals if group.rank == 0 else [3 * x]

    totals = [float(total[0]) for total in all_reduce(tf.ones([1]))]
    group.barrier(lambda: "end")
    assert totals == ([2, 4] if group.rank == 0 else [3])
