"""Writing and reading checkpoints, without TensorFlow. benchmarks/checkpoint.py injects the faults
at more moments.
"""

import importlib.util
import os
import threading
import tracemalloc

import numpy as np
import pytest

from tests.support.errors import refused
from tests.support.state import faults
from tests.support.state.checkpoint_storage import part_of, save_parts, WHOLE
from tests.support.state.stored import at_epoch, files, flip_a_bit, Group, load, on_threads, save
from tfdist.errors import MissingPackageError
from tfdist.state import checkpoint_file, checkpoint_writer, storage
from tfdist.state.checkpoint_file import Shard
from tfdist.state.checkpoint_reader import newest
from tfdist.state.checkpoint_writer import CheckpointWriter
from tfdist.state.storage import Folder, storage_at, StorageError


@pytest.mark.parametrize("is_shared", [True, False])
@pytest.mark.parametrize(("writers", "readers"), [(1, 3), (3, 1), (3, 2), (2, 2), (2, 4)])
def test_any_number_of_ranks_reads_what_any_number_wrote(
    writers, readers, is_shared, tmp_path, monkeypatch
):
    monkeypatch.setattr(checkpoint_file, "BLOCK_BYTES", 40)
    others = {"text": np.array("LocalSGD"), "empty": np.zeros((2, 0)), "flag": np.array(True)}
    rows = np.outer(np.arange(1, writers + 1), WHOLE)

    def write(group):
        state = {
            "v0": part_of(group),
            "own1": Shard.row(rows[group.rank], group.rank, group.size),
            **others,
        }
        assert save(tmp_path / str(0 if is_shared else group.rank), at_epoch(1), state, group)

    def read(group):
        _, checkpoint = newest(Folder(tmp_path / str(0 if is_shared else group.rank)), group)
        span = part_of(group).span
        mine = range(group.rank, writers, readers)
        np.testing.assert_array_equal(checkpoint.read("v0", span), WHOLE[span])
        np.testing.assert_array_equal(
            checkpoint.sum_rows("own1", mine, span), rows[mine].sum(0)[span]
        )
        np.testing.assert_equal({name: checkpoint.whole(name) for name in others}, others)

    on_threads(writers, write)
    on_threads(readers, read)
    assert (os.listdir(tmp_path), len(os.listdir(tmp_path / "0"))) == (["0"], writers)


def test_ranks_that_share_a_folder_send_no_arrays(tmp_path, monkeypatch):
    monkeypatch.delattr(Group, "broadcast_array")
    assert save_parts(tmp_path, 1) == [True, True]
    parts = on_threads(
        3, lambda group: newest(Folder(tmp_path), group)[1].read("v0", part_of(group).span)
    )
    np.testing.assert_array_equal(np.concatenate(parts), WHOLE)


def test_a_shard_is_read_without_the_memory_for_the_whole(tmp_path):
    save(tmp_path, at_epoch(1), {"v0": np.ones(40 * 2**20, np.uint8)})
    tracemalloc.start()
    try:
        assert newest(Folder(tmp_path), Group())[1].read("v0", range(5, 2**20)).all()
        assert tracemalloc.get_traced_memory()[1] < 12 * 2**20
    finally:
        tracemalloc.stop()


def test_the_snapshot_is_written_while_the_values_change(tmp_path, monkeypatch):
    may_write = threading.Event()
    values = WHOLE.copy()
    writer = CheckpointWriter(Folder(tmp_path), Group(), 1)
    write = Folder.write
    monkeypatch.setattr(Folder, "write", lambda *args: may_write.wait(10) and write(*args))
    writer.prepare({"v0": Shard.whole(values)}, at_epoch(1))
    writer.start()
    values += 1
    assert load(tmp_path) is None
    may_write.set()
    writer.close()
    np.testing.assert_array_equal(load(tmp_path)[1]["v0"], WHOLE)


@pytest.mark.parametrize("is_lost", [False, True])
def test_rank_0_commits_without_a_collective_but_only_with_all_shards(
    is_lost, tmp_path, monkeypatch
):
    monkeypatch.setattr(checkpoint_writer, "_MIN_WAIT_S", 0.05 if is_lost else 30)

    def write(group):
        writer = CheckpointWriter(Folder(tmp_path), group, 1)
        writer.prepare({"v0": part_of(group)}, at_epoch(1))
        if not (is_lost and group.rank):
            writer.start()
            writer.close()

    on_threads(2, write)
    assert len(os.listdir(tmp_path)) == (0 if is_lost else 2)


@pytest.mark.parametrize("is_shared", [True, False])
def test_nan_on_one_rank_or_a_full_disk_commits_nothing(is_shared, tmp_path):
    def write(group, full_array):
        return save(
            tmp_path / str(0 if is_shared else group.rank),
            at_epoch(1),
            {"v0": part_of(group, full_array)},
            group,
        )

    def fail(group):
        with pytest.raises(StorageError, match="No space left"):
            write(group, WHOLE)

    on_threads(2, lambda group: write(group, np.append(WHOLE, np.nan)))
    with faults.disk_with(100):
        on_threads(2, fail)
    assert not os.listdir(tmp_path / "0")


@pytest.mark.parametrize("damage", [flip_a_bit, os.remove])
def test_a_damaged_shard_means_the_previous_checkpoint(damage, tmp_path):
    for epoch in (1, 2):
        save_parts(tmp_path, epoch)
    damage(*tmp_path.glob("epoch-000002.*.shard"))
    assert (
        on_threads(2, lambda group: newest(Folder(tmp_path), group)[0])
        == ["epoch-000001.tfdist"] * 2
    )


def test_only_our_old_files_are_removed_and_only_after_the_folder_is_synced(tmp_path, monkeypatch):
    save_parts(tmp_path, 1)
    for name in (
        "notes.tmp",
        "epoch-000009.tfdist",
        "epoch-000005.tmp",
        ".epoch-000005.tfdist.ab.tmp",
        "epoch-000005.ab.1.shard",
    ):
        (tmp_path / name).write_text("damaged")
    synced = {}
    monkeypatch.setattr(storage, "sync", lambda path: synced.update({path: len(files(tmp_path))}))
    save(tmp_path, at_epoch(2), {"v0": WHOLE}, keep=1)
    assert synced[tmp_path] == 3
    assert sorted(os.listdir(tmp_path)) == [
        "epoch-000002.tfdist",
        "epoch-000009.tfdist",
        "notes.tmp",
    ]


def test_files_that_users_name_by_epoch_stay():
    theirs = [
        "epoch-000001.weights.h5.tmp",
        ".epoch-000001.csv.tmp",
        "epoch-000001.shard",
        "epoch-000001.predictions.0.shard",
    ]
    ours = [
        "epoch-000001.0f-1.2.shard",
        ".epoch-000001.0f-1.2.shard.ab.tmp",
        "..epoch-000001.tfdist.0f-1.0.tmp.ab.tmp",
    ]
    assert checkpoint_file.leftovers(theirs + ours, []) == ours


@pytest.mark.slow
def test_a_failed_read_is_never_taken_for_damage(tmp_path, monkeypatch):
    for epoch in (1, 2):
        faults.save_epoch(tmp_path, epoch)
    read = Folder._read
    calls = []
    failing = 0

    def read_or_fail(*args):
        calls.append(args)
        if len(calls) == failing:
            raise TimeoutError
        return read(*args)

    monkeypatch.setattr(Folder, "_read", read_or_fail)
    load(tmp_path)
    for failing in range(1, len(calls) + 1):  # noqa: B007
        calls.clear()
        with pytest.raises(StorageError, match="TimeoutError"):
            load(tmp_path)


@pytest.mark.slow
def test_sigkill_leaves_the_last_checkpoint(tmp_path):
    faults.kill(tmp_path, 4)


@pytest.mark.slow
def test_a_full_disk_leaves_the_last_checkpoint(tmp_path):
    faults.fill_disk(tmp_path, 10)


@pytest.mark.slow
def test_a_failing_bucket_is_retried_and_leaves_the_last_checkpoint():
    if not all(map(importlib.util.find_spec, ("s3fs", "moto"))):
        pytest.skip("s3fs or moto is not installed in this environment")
    with faults.s3_server() as outages:
        assert faults.fail_bucket(outages, "s3://runs/failing", 3)
        for epoch, after in enumerate((0, 16)):
            outages.fail(after, count=2)
            assert faults.save_epoch("s3://runs/flaky/", epoch)
            outages.fail(after // 4, count=2)
            assert faults.loaded_epoch("s3://runs/flaky") == epoch


def test_a_missing_package_is_named(monkeypatch):
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    with refused(MissingPackageError, directory="gs://bucket/run") as caught:
        storage_at("gs://bucket/run")
    caught.match(r"tfdist\[gcs\]")
