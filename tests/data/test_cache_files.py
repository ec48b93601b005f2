"""Ranks never write the same cache file, whoever reads the dataset."""

import concurrent.futures
import glob
import pathlib
import types

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.data.random_chains import identity_model
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tests.support.steps import logged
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
    list(cached(f"earlier.rank{this_rank()}"))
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
        assert sorted(glob.glob(f"{name}*.index")) == [f"{name}.index", f"{name}.rank1.index"]

    # Complete files of a plain run, and of an earlier release's `fit`, are not computed again.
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
    assert glob.glob(f"part.rank{rank}.index")
    assert not glob.glob("part.index")

    # What rank 0 has prepared is not computed again.
    prepared = cached("prepared", VALUES + 100 * rank).batch(4)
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
def test_the_cache_of_a_job_of_another_size_is_reported():
    if this_rank() == 0:
        list(cached("third", VALUES[::3]))
        pathlib.Path("third.writer").write_text("0 3\n")
    strategy = tfdist.distribute()
    with logged() as messages:
        for name in ("own", "own", "third"):
            list(cached(name, VALUES[strategy.rank :: strategy.size]))

    warnings = [message for message in messages if "wrong shard" in message]
    assert len(warnings) == (1 if strategy.rank == 0 else 0)
    assert all("third was written by rank 0 of 3" in warning for warning in warnings)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"))
def test_a_file_that_only_one_rank_names_keeps_its_name():
    cache_claims._WAIT_S = 0.1
    rank = this_rank()
    own = VALUES[rank::2]
    list(cached(f"stored{rank}", own))  # as 1.1.0 wrote it
    older = cached(f"older{rank}", own).padded_batch(2)
    strategy = tfdist.distribute()

    def from_function(name, values):
        def create(context):
            return cached(f"{name}{rank}", values).batch(2)

        return np.concatenate(list(strategy.distribute_datasets_from_function(create)))

    list(older)
    list(cached(f"sliced{rank}", own))
    list(Dataset.from_tensor_slices(VALUES).shard(2, rank).cache(f"sharded{rank}"))
    from_function("function", own)
    for name in ("stored", "older", "sliced", "sharded", "function"):
        np.testing.assert_array_equal(list(cached(f"{name}{rank}", -own)), own)
        np.testing.assert_array_equal(from_function(name, -own), own)
        assert glob.glob(f"{name}{rank}*.index") == [f"{name}{rank}.index"]

    # Rank 0 names the file after all, while rank 1 is writing it.
    for turn in (1, 0):
        if rank == turn:
            iterator = iter(cached("v1", own))
            first = next(iterator)
        strategy.barrier()
    np.testing.assert_array_equal([first, *iterator], own)
    strategy.barrier()
    np.testing.assert_array_equal(list(cached("v1", -own)), own)
    assert sorted(glob.glob("v1*.index")) == ["v1.index", "v1.rank0.index"]

    # However far a rank is ahead, its shard does not get a name without its number.
    for turn in (1, 0):
        if rank == turn:
            list(Dataset.range(4).shard(2, rank).cache("v10"))
        strategy.barrier()
    assert sorted(glob.glob("v10*.index")) == ["v10.rank0.index", "v10.rank1.index"]

    # Nor does it get a name with its number, if the other rank arrives in time.
    cache_claims._WAIT_S = 60
    cache_claims._unshared_files.clear()
    for name in ("fold0", "fold1"):
        list(Dataset.range(4).shard(2, rank).cache(name))
        assert glob.glob(f"{name}.rank{rank}.index")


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
        assert sorted(glob.glob(f"{name}*.index")) == [f"{name}.rank0.index", f"{name}.rank1.index"]


def test_a_rank_does_not_wait_for_each_of_many_files(tmp_path, monkeypatch):
    sleeps_s = []
    clock = types.SimpleNamespace(sleep=sleeps_s.append, monotonic=lambda: sum(sleeps_s))
    monkeypatch.setattr(cache_claims, "time", clock)
    monkeypatch.setattr(cache_claims, "_unshared_files", set())
    for number in range(20):
        assert cache_claims.is_only_user(str(tmp_path / f"rank1-{number}"), 1)
    assert sum(sleeps_s) == pytest.approx(8, abs=0.1)


def test_a_file_stays_shared_while_another_rank_marks_it_again(tmp_path):
    file = str(tmp_path / "fold0")
    cache_claims.mark_as_shared(file)
    with concurrent.futures.ThreadPoolExecutor(2) as other_ranks:
        marks = [other_ranks.submit(cache_claims.mark_as_shared, file) for _ in range(1000)]
        while not marks[-1].done():
            assert cache_claims.is_shared(file)
    assert cache_claims.is_shared(file)
    assert [path.name for path in tmp_path.iterdir()] == ["fold0.wanted"]


def test_the_first_claim_holds(tmp_path):
    file = str(tmp_path / "cache")
    for rank in (10, 1, 0):
        cache_claims.claim(file, rank, 16)
        assert cache_claims.is_claimed_by(file, rank) == (rank == 10)
