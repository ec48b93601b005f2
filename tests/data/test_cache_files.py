"""Ranks never write the same cache file, whoever reads the dataset."""

import glob
import pathlib

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.data.random_chains import identity_model
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tfdist.data.caches import cache_claims

Dataset = tf.data.Dataset
VALUES = np.arange(8, dtype="float32")[:, None]


def cached(file, values=VALUES):
    return Dataset.from_tensor_slices(values).cache(file)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_ranks_fill_file_caches_at_the_same_time():
    older = cached("older").batch(4)
    list(cached(f"plain{this_rank()}"))
    list(cached(f"earlier.rank{this_rank()}of2"))
    strategy = tfdist.distribute()
    rank = strategy.rank
    model = identity_model()

    # tfdist cannot rebuild `padded_batch`.
    for dataset in (older, cached("newer").padded_batch(4), cached(tf.constant("named")).batch(4)):
        iterator = iter(dataset)
        first = next(iterator)
        strategy.extended.group.barrier(lambda: "hold the lock files")
        np.testing.assert_array_equal(np.concatenate([first, *iterator]), VALUES)
        np.testing.assert_array_equal(model.predict(dataset, verbose=0), VALUES)

    layer = keras.layers.Normalization()
    layer.adapt(cached("adapted").batch(4))
    np.testing.assert_allclose(layer.mean, [[3.5]])

    for _ in range(2):
        np.testing.assert_array_equal(list(cached("shards", VALUES[rank::2])), VALUES[rank::2])
        strategy.extended.group.barrier(lambda: "complete the files")

    for name in ("older", "newer", "named", "adapted"):
        assert sorted(glob.glob(f"{name}*.index")) == [f"{name}.index", f"{name}.rank1of2.index"]

    # Complete files of a plain run, and of an earlier job of this size, are not computed again.
    for name in (f"plain{rank}", "earlier"):
        dataset = cached(name, -VALUES).batch(4)
        np.testing.assert_array_equal(np.concatenate(list(dataset)), VALUES)
        np.testing.assert_array_equal(model.predict(dataset, verbose=0), VALUES)

    # A rank that is late does not mistake rank 0's shard for its own.
    for turn in range(2):
        if rank == turn:
            np.testing.assert_array_equal(list(cached("late", VALUES[rank::2])), VALUES[rank::2])
        strategy.extended.group.barrier(lambda: "take turns")

    list(Dataset.range(4).shard(2, rank).cache("part"))
    assert glob.glob(f"part.rank{rank}of2.index")
    assert not glob.glob("part.index")

    # What rank 0 has prepared is not computed again.
    prepared = cached("prepared").batch(4)
    if rank == 0:
        list(prepared)
    np.testing.assert_array_equal(model.predict(prepared, verbose=0), VALUES)
    np.testing.assert_array_equal(np.concatenate(list(prepared)), VALUES)
    assert not glob.glob("prepared.rank1*")

    outside = cached("outside").batch(4)
    with strategy.chief_first():
        list(outside)
        list(cached("inside"))
    np.testing.assert_array_equal(model.predict(outside, verbose=0), VALUES)
    assert sorted(glob.glob("*side*.index")) == ["inside.index", "outside.index"]


@pytest.mark.slow(except_for=["tensorflow-2x1"])
@on_ranks(Layout(1, 1, "tensorflow"), Layout(2, 1, "tensorflow"))
def test_the_caches_of_a_job_of_another_size_are_not_read():
    if this_rank() == 0:
        list(cached("third", VALUES[::3]))
        pathlib.Path("third.writer").write_text("0 3\n")
        for name in ("third.rank1", "third.rank1of3"):
            list(cached(name, VALUES[1::3]))
    strategy = tfdist.distribute()
    strategy.barrier()
    own = VALUES[strategy.rank :: strategy.size]
    np.testing.assert_array_equal(list(cached("third", own)), own)
    np.testing.assert_array_equal(list(cached("third", -own)), own)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"))
def test_digits_in_a_path_do_not_decide_who_owns_it():
    strategy = tfdist.distribute()
    own = VALUES[strategy.rank :: 2]
    for name in ("fold0", "v1", f"own{strategy.rank}"):
        for turn in (1, 0):
            if strategy.rank == turn:
                np.testing.assert_array_equal(list(cached(name, own)), own)
            strategy.barrier()
        np.testing.assert_array_equal(list(cached(name, -own)), own)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"))
def test_an_earlier_claim_does_not_give_a_shard_the_common_name():
    strategy = tfdist.distribute()
    for name in ("train", "fold0"):
        for turn in (0, 1):
            if strategy.rank == turn:
                cached(name)
            strategy.barrier()
        list(Dataset.range(4).shard(2, strategy.rank).cache(name))
        strategy.barrier()
        assert sorted(glob.glob(f"{name}*.index")) == [
            f"{name}.rank{rank}of2.index" for rank in (0, 1)
        ]


def test_the_first_claim_holds(tmp_path):
    file = str(tmp_path / "cache")
    for rank in (10, 1, 0):
        cache_claims.claim(file, cache_claims.Writer(rank, 16))
        assert cache_claims.writer_of(file) == (10, 16)
