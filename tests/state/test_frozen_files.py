"""Frozen arrays are stored once, and every checkpoint that is kept stays complete."""

import os
import shutil
import time
import types
from unittest import mock

import numpy as np
import pytest

from tests.support.state import faults
from tests.support.state.checkpoint_storage import part_of, WHOLE
from tests.support.state.stored import at_epoch, checksums_of, flip_a_bit, load, on_threads
from tfdist.state import frozen_files
from tfdist.state.checkpoint_reader import newest
from tfdist.state.checkpoint_writer import CheckpointWriter
from tfdist.state.storage import Folder, storage_at

FROZEN = np.arange(2**15, dtype=np.float32)
both_modes = pytest.mark.parametrize("incremental", [False, True])


@pytest.fixture(autouse=True)
def small_files(monkeypatch):
    monkeypatch.setattr(frozen_files, "MIN_BYTES", 2**10)


def state_at(epoch, frozen=FROZEN):
    """The trained weights, the frozen ones, and a statistic that is not trained but changes."""
    return {"v0": WHOLE + epoch, "v1": frozen, "v2": WHOLE * epoch}


def run(folder, epochs, *, ranks=2, state=state_at, after=lambda epoch: None, keep=2, **options):
    """Resumes, and saves some epochs. Returns the bytes of the files that each has written."""
    written = []

    def on_rank(group):
        storage = storage_at(folder(group.rank) if callable(folder) else folder)
        write = storage.write

        def counting_write(name, fill, size=0, **kwargs):
            written[-1] += size
            write(name, fill, size, **kwargs)

        storage.write = counting_write
        writer = CheckpointWriter(storage, group, keep, **options)
        if latest := newest(storage, group):
            writer.continue_from(latest[1].about)
        for epoch in epochs:
            if group.rank == 0:
                written.append(0)
            shards = {name: part_of(group, array) for name, array in state(epoch).items()}
            writer.prepare(shards, at_epoch(epoch), checksums_of(shards, shards.keys() - {"v0"}))
            writer.start()
            assert writer.wait()
            if group.rank == 0:
                after(epoch)

    on_threads(ranks, on_rank)
    return written


def copies(sizes):
    return [round(size / FROZEN.nbytes) for size in sizes]


def copies_on_disk(folder):
    sizes = {path.stat().st_ino: path.stat().st_size for path in folder.iterdir()}
    return round(sum(sizes.values()) / FROZEN.nbytes)


def assert_holds(folder, epoch, state=state_at):
    about, arrays = load(folder)
    assert about["place"]["epoch"] == epoch
    np.testing.assert_equal(arrays, state(epoch))


def copy_of(folder, *patterns):
    target = folder.with_name("copy")
    shutil.rmtree(target, ignore_errors=True)
    target.mkdir()
    for pattern in patterns:
        for path in folder.glob(pattern):
            shutil.copy(path, target)
    return target


@both_modes
def test_frozen_arrays_are_written_once_also_after_resuming(incremental, tmp_path):
    written = run(tmp_path, range(1, 4), incremental=incremental)
    written += run(tmp_path, range(4, 7), incremental=incremental)
    assert written[1:] == [2 * WHOLE.nbytes] * 5
    assert copies_on_disk(tmp_path) == 1
    assert_holds(tmp_path, 6)


@both_modes
@pytest.mark.parametrize("ranks", [1, 3])
def test_other_ranks_resume_and_replace_the_files(ranks, incremental, tmp_path):
    run(tmp_path, [1, 2], incremental=incremental)

    def read(group):
        span = part_of(group, FROZEN).span
        return newest(Folder(tmp_path), group)[1].read("v1", span)

    np.testing.assert_array_equal(np.concatenate(on_threads(ranks, read)), FROZEN)
    assert copies(run(tmp_path, [3, 4], ranks=ranks, incremental=True)) == [1, 0]
    assert copies_on_disk(tmp_path) == 1
    assert_holds(tmp_path, 4)


def test_by_default_a_checkpoint_is_the_files_with_its_name(tmp_path):
    folder = tmp_path / "run"
    run(folder, [1, 2, 3])
    for epoch in (2, 3):
        stem = f"epoch-{epoch:06d}"
        assert_holds(copy_of(folder, f"{stem}.tfdist", f"{stem}.*.shard"), epoch)


def test_by_default_replicated_state_stays_one_file(tmp_path):
    run(tmp_path, [1, 2], ranks=1)
    assert sorted(os.listdir(tmp_path)) == ["epoch-000001.tfdist", "epoch-000002.tfdist"]
    assert "frozen" not in load(tmp_path)[0]


@both_modes
def test_every_kept_checkpoint_has_the_values_of_its_time(incremental, tmp_path):
    folder = tmp_path / "run"

    def state(epoch):
        return state_at(epoch, FROZEN + (epoch > 2))

    def check(epoch):
        for kept in range(max(1, epoch - 2), epoch + 1):
            assert_holds(copy_of(folder, f"epoch-{kept:06d}.*", "frozen.*"), kept, state)

    written = run(folder, range(1, 8), state=state, after=check, keep=3, incremental=incremental)
    assert copies(written) == [1, 0, 1, 1, 0, 0, 0]
    assert copies_on_disk(folder) == 1


@both_modes
@pytest.mark.parametrize("damage", [flip_a_bit, os.remove])
def test_files_that_were_removed_or_modified_are_written_again(damage, incremental, tmp_path):
    def after(epoch):
        if epoch == 1:
            path = max(tmp_path.glob("*frozen*"))
            os.utime(path, (0, 0))  # a clock may be coarser than this test is fast
            damage(path)

    assert copies(run(tmp_path, [1, 2, 3], after=after, incremental=incremental)) == [1, 1, 0]
    assert_holds(tmp_path, 3)


@both_modes
def test_removing_an_older_checkpoint_leaves_the_newer_one(incremental, tmp_path):
    def remove_previous(epoch):
        for path in tmp_path.glob(f"epoch-{epoch - 1:06d}.*"):
            path.unlink()
        assert_holds(tmp_path, epoch)

    written = run(tmp_path, [1, 2, 2, 3], after=remove_previous, incremental=incremental)
    assert copies(written) == [1, 0, 0, 0]


@both_modes
def test_ranks_without_access_send_frozen_arrays_once(incremental, tmp_path):
    written = run(lambda rank: tmp_path / str(rank), [1, 2, 3], incremental=incremental)
    assert copies(written) == [1, 0, 0]
    assert_holds(tmp_path / "0", 3)


def test_without_hard_links_every_checkpoint_has_its_own_copy(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "link", mock.Mock(side_effect=PermissionError))
    assert copies(run(tmp_path, [1, 2, 3])) == [1, 1, 1]
    assert_holds(tmp_path, 3)


def test_a_damaged_checkpoint_keeps_the_shared_files_that_it_may_need(tmp_path):
    run(tmp_path, [1], incremental=True)
    shared = set(tmp_path.glob("frozen.*"))
    first = tmp_path / "epoch-000001.tfdist"
    run(tmp_path, [2], ranks=1, after=lambda epoch: first.write_bytes(b"x"), incremental=True)
    run(tmp_path, [3], ranks=1, keep=3, incremental=True)
    assert shared <= set(tmp_path.iterdir())
    run(tmp_path, [4], ranks=1, keep=3, incremental=True)
    assert not shared & set(tmp_path.iterdir())


def test_what_a_killed_save_has_left_is_removed(tmp_path):
    for name in ("frozen.ab-1.1.shard", ".frozen.ab-1.0.shard.cd.tmp", "frozen.weights.h5"):
        (tmp_path / name).touch()
    run(tmp_path, [1], ranks=1)
    assert sorted(os.listdir(tmp_path)) == ["epoch-000001.tfdist", "frozen.weights.h5"]


@both_modes
def test_a_failed_save_is_not_built_on(incremental, tmp_path):
    def on_rank(group):
        writer = CheckpointWriter(Folder(tmp_path), group, 1, incremental=incremental)
        for epoch in (1, 2, 3, 4):
            state = state_at(epoch if epoch % 2 == 0 else np.nan)
            shards = {name: part_of(group, array) for name, array in state.items()}
            writer.prepare(shards, at_epoch(epoch), checksums_of(shards, ["v1"]))
            writer.start()
            writer.wait()

    on_threads(2, on_rank)
    assert_holds(tmp_path, 4)
    assert len(os.listdir(tmp_path)) == 4


@pytest.mark.slow
def test_a_bucket_shares_files_only_on_request():
    pytest.importorskip("s3fs")
    pytest.importorskip("moto")
    with faults.s3_server():
        assert copies(run("s3://runs/whole", [1, 2])) == [1, 1]
        assert "frozen" not in load("s3://runs/whole")[0]
        for epochs, expected in (([1, 2, 3], [1, 0, 0]), ([4], [0])):
            assert copies(run("s3://runs/shared", epochs, incremental=True)) == expected
        assert copies([sum(storage_at("s3://runs/shared").sizes().values())]) == [1]
        assert_holds("s3://runs/shared", 4)


@pytest.mark.slow
@pytest.mark.parametrize("frozen", ["linked", "shared"])
def test_sigkill_leaves_the_last_checkpoint(frozen, tmp_path):
    faults.kill(tmp_path, 24, frozen)


@both_modes
def test_a_frozen_file_is_written_again_before_it_is_a_day_old(incremental, tmp_path, monkeypatch):
    hours = [0]
    clock = types.SimpleNamespace(time=lambda: time.time() + 3600 * hours[0])
    monkeypatch.setattr(frozen_files, "time", clock)

    def wait(epoch):
        hours[0] = 7 * epoch

    first, second, third, fourth = run(tmp_path, [1, 2, 3, 4], after=wait, incremental=incremental)
    assert first == third > second == fourth


def test_an_unreadable_frozen_file_is_written_again(tmp_path, monkeypatch):
    read = Folder._read

    def read_unless_archived(self, name, start, stop):
        if name.startswith("frozen."):
            raise PermissionError("The operation is not valid for the object's storage class")
        return read(self, name, start, stop)

    monkeypatch.setattr(Folder, "_read", read_unless_archived)
    first, second = run(tmp_path, [1, 2], incremental=True)
    assert first == second
