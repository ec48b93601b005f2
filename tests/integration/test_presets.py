"""Ranks that save the same preset write it once; tests/hub saves real ones."""

import pathlib
import shutil

import keras
import numpy as np
import pytest

import tfdist
from tests.support.harness import Layout, on_ranks
from tfdist._compat.variables import all_variables
from tfdist.integration.write_once import write_once


def build():
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(4)])
    model.compile("sgd", "mse")
    return model


def save(model, folder, fails=False):
    """Returns whether this rank has written, and what it can load at once."""
    path = pathlib.Path(folder, "kernel.npy")
    calls = []

    def write():
        kernel = model.get_weights()[0]
        if fails:
            raise OSError("full")
        path.parent.mkdir(exist_ok=True)
        np.save(path, kernel)
        calls.append(folder)
        return [path]

    write_once(model.distribute_strategy, all_variables(model), folder, "save", write)
    return len(calls), np.load(path)


def check(strategy, model):
    kernel = model.get_weights()[0]

    def count_writers(folder, is_saving=True):
        count = 0
        if is_saving:
            count, loaded = save(model, folder)
            np.testing.assert_array_equal(loaded, kernel)
        return sum(strategy.all_gather_object(count))

    assert [count_writers("all") for _ in range(2)] == [1, 1]
    assert count_writers(f"own {strategy.rank}") == 2
    assert count_writers("alone", strategy.rank == 1) == 1

    # What rank 0 has saved alone does not stand in for other values, or for removed files.
    assert count_writers("changed", strategy.rank == 0) == 1
    model.weights[0].assign(kernel := kernel + 1)
    strategy.broadcast(model)
    assert count_writers("changed", strategy.rank == 1) == 1
    if strategy.rank == 0:
        shutil.rmtree("changed")
    assert count_writers("changed", strategy.rank == 0) == 1

    if strategy.rank == 0:
        with pytest.raises(OSError, match="full"):
            save(model, "failed", fails=True)
    strategy.barrier()  # if rank 1 saved first, rank 0 would not write, and so not fail
    assert count_writers("failed", strategy.rank == 1) == 1


@on_ranks(Layout(2, 1, "mpi"))
def test_ranks_that_have_all_values():
    strategy = tfdist.distribute()
    check(strategy, build())


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_ranks_that_have_shards():
    strategy = tfdist.distribute(shard_weights=True, fusion_bytes=0)
    model = build()
    model.fit(np.ones((4, 4)), np.ones((4, 4)), verbose=0)
    check(strategy, model)

    # Rank 0 saves without rank 1, which must not wait for it while it is needed.
    if strategy.rank == 0:
        model(np.ones((1, 4)))
    assert sum(strategy.all_gather_object(save(model, "mixed")[0])) in (1, 2)
