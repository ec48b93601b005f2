"""The compressed all-reduce within subgroups, and in the background."""

import dataclasses
import functools

import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.comm.reducers.subgroup import bytes_between_hosts
from tests.support.harness import Layout, on_ranks
from tests.support.training import assert_equal_on_all_ranks
from tfdist.cluster.topology import Topology
from tfdist.comm.reducers.base import run_steps
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.worker_thread import WorkerThread
from tfdist.compression import PowerSGD


def reducer_of(strategy, hosts, compression, groups):
    topology = Topology(tuple(hosts), (1,) * len(hosts))
    return dataclasses.replace(
        strategy.extended.group.reducers, topology=topology, compression=compression
    ).within(groups, strategy.rank)


@pytest.mark.slow(except_for=["mpi-2x1"])
@pytest.mark.essential(only=["mpi-2x1"])
@on_ranks(Layout(2, 1, "mpi"), Layout(2, 1, "horovod"))
def test_weighted_sums_in_the_background():
    strategy = tfdist.HierarchicalStrategy()
    means = np.random.default_rng(0).uniform(-1, 1, (2, 5001))
    packed = (np.c_[means, [1, 1]] * [[1_000_001], [300_000]]).astype("float32")  # beyond float16
    own = packed[strategy.rank]
    exact = packed.sum(0)
    thread = WorkerThread("test")
    for compression in ("fp16", "int8"):
        reducer = reducer_of(strategy, "ab", compression, [range(2)])
        state = ReducerState()
        infinite = np.where(np.arange(5002) < strategy.rank, np.float32("inf"), own)
        futures = [
            thread.submit(functools.partial(reducer.all_reduce_weighted, array, state))
            for array in [0 * own, infinite, *[own] * 20]
        ]
        empty, overflown, *totals = (future.result() for future in futures)
        assert not empty.any()
        assert overflown[0] == np.inf
        assert {total[-1] for total in totals} == {1_300_001}
        # One step of int8 is 8e-3.
        assert 1e-5 < np.abs(np.mean(totals, 0) - exact).max() / exact[-1] < 1e-3
        assert_equal_on_all_ranks(strategy, totals[-1:])


@pytest.mark.essential
@on_ranks(Layout(4, 1, "tensorflow"))
def test_each_group_sums_its_own_tensors():
    strategy = tfdist.HierarchicalStrategy()
    groups = [(0, 2), (1, 3)]
    stage = strategy.rank % 2
    random = np.random.default_rng(0)
    matrices = np.einsum(
        "ri,j->rij", random.uniform(-1, 1, (4, 100 + stage)), random.uniform(-1, 1, 100)
    ).astype("float32")
    own = [tf.constant(matrices[strategy.rank]), tf.ones([3], tf.float64)]
    exact = matrices[stage::2].sum(0)
    cases = [
        ("aabb", "bf16", 1 / 2, 2e-2),
        ("aabb", "int8", 1 / 4, 1e-3),
        ("aabb", PowerSGD(start_step=5), 0.28, 1e-5),
    ]
    for hosts, compression, share, error in [
        *cases,
        ("aaab", "int8", stage / 4, 1e-3 if stage else 1e-5),
    ]:
        reducer = reducer_of(strategy, hosts, compression, groups)
        reduce = tf.function(
            functools.partial(reducer.all_reduce, state=ReducerState()), autograph=False
        )
        with bytes_between_hosts(hosts) as sizes:
            totals, counts = zip(*(reduce(own) for _ in range(20)), strict=True)
        assert sum(sizes) / 20 / exact.nbytes == pytest.approx(share, rel=0.05)
        np.testing.assert_allclose(np.mean(totals, 0), exact, atol=error)
        np.testing.assert_array_equal(counts, 2)
        gathered = strategy.extended.group.all_gather_stacked(totals[-1].numpy()[:100])
        np.testing.assert_array_equal(gathered[:2], gathered[2:])


@pytest.mark.essential
@on_ranks(Layout(4, 1, "tensorflow"))
def test_a_compressed_reduce_scatter_gives_each_rank_its_own_shard():
    group = tfdist.HierarchicalStrategy().extended.group
    topology = Topology(tuple("aabb"), (1,) * 4)
    factory = dataclasses.replace(group.reducers, topology=topology, compression="fp16")
    shards = np.arange(64, dtype="float32").reshape(4, 16)  # Their sums are exact in float16.

    own = tf.constant(shards.ravel() * (group.rank + 1))
    steps = factory.reduce_scatter([range(4)]).steps(own, ReducerState())
    shard = run_steps(steps, lambda collective: collective("test"))
    np.testing.assert_array_equal(shard, 10 * shards[group.rank])
    group.barrier(lambda: "end the test")
