"""What checkpoints ask of the storage and the network, and how a bad directory is reported."""

import errno
import os
import shutil
import threading
import time
from unittest import mock

import numpy as np
import pytest

from tests.support.errors import refused
from tests.support.state import faults
from tests.support.state.checkpoint_storage import part_of, save_parts, WHOLE
from tests.support.state.stored import at_epoch, files, Group, load, on_threads, pack, save
from tfdist.errors import CheckpointError, StateLostError
from tfdist.state import archives, checkpoint_file, checkpoint_reader, checkpoint_writer
from tfdist.state.checkpoint_file import Shard
from tfdist.state.checkpoint_reader import newest
from tfdist.state.checkpoint_writer import CheckpointWriter
from tfdist.state.shard_layout import ShardLayout
from tfdist.state.storage import Folder, storage_at, StorageError
from tfdist.state.transfers import map_concurrently, S3Upload

LARGE = np.arange(3 * 2**16, dtype=np.float32)


class RemoteFolder(Folder):
    """A folder that is read like a bucket, and records the size of each request."""

    is_remote = True
    request_bytes = 2**17

    def __init__(self, path):
        super().__init__(path)
        self.requests = []

    def _read(self, name, start, stop):
        self.requests.append(stop - start)
        return super()._read(name, start, stop)


@pytest.fixture
def saved_by_three(tmp_path, monkeypatch):
    """A checkpoint of one replicated and one sharded array, each in 48 blocks."""
    monkeypatch.setattr(checkpoint_file, "BLOCK_BYTES", 2**14)
    monkeypatch.setattr(checkpoint_reader, "_STRIPE_BYTES", 2**17)
    monkeypatch.setattr(archives, "_TAIL_BYTES", 2**13)

    def write(group):
        save(tmp_path, at_epoch(1), {"v0": LARGE, "v1": part_of(group, LARGE)}, group)

    on_threads(3, write)
    return tmp_path


def resume(folder, group):
    """Loads and checks this rank's part of `saved_by_three`, and returns its requests."""
    storage = RemoteFolder(folder)
    _, checkpoint = newest(storage, group)
    shard = part_of(group, LARGE)
    np.testing.assert_array_equal(checkpoint.whole("v0"), LARGE)
    np.testing.assert_array_equal(checkpoint.read("v1", shard.span), shard.values)
    return storage.requests


def save_with(writer, epoch, shard):
    writer.prepare({"v0": shard}, at_epoch(epoch))
    writer.start()
    assert writer.wait()


def os_error(code):
    return OSError(code, os.strerror(code))


@pytest.mark.parametrize("ranks", [1, 2, 3, 6])
def test_ranks_share_one_download_in_large_requests(ranks, saved_by_three):
    for requests in on_threads(ranks, lambda group: resume(saved_by_three, group)):
        assert sum(requests) == pytest.approx(2 * LARGE.nbytes / ranks, rel=0.1)
        assert len(requests) <= 12 / ranks + 3


@pytest.mark.parametrize("writers", [1, 2, 5, 7])
def test_every_block_is_verified_by_exactly_one_rank(writers, tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint_file, "BLOCK_BYTES", 12)
    on_threads(writers, lambda group: save(tmp_path, at_epoch(1), {"v0": part_of(group)}, group))
    about, _ = load(tmp_path)
    for readers in range(1, 12):
        plan = checkpoint_reader._ReadPlan(about, readers)
        counts = np.zeros(len(WHOLE))
        for rank in range(readers):
            for block in plan.blocks_of(rank):
                counts[block.span] += 1
        assert (counts == 1).all()


def test_what_the_cache_cannot_hold_is_downloaded_again(saved_by_three, monkeypatch, caplog):
    usages = [mock.Mock(free=free) for free in range(LARGE.nbytes, 0, -(2**14))]
    monkeypatch.setattr(shutil, "disk_usage", mock.Mock(side_effect=usages))
    assert sum(resume(saved_by_three, Group())) == pytest.approx(3.5 * LARGE.nbytes, rel=0.03)
    assert caplog.text.count("TMPDIR") == 1

    monkeypatch.setenv("TFDIST_CHECKPOINT_CACHE", "0")
    assert sum(resume(saved_by_three, Group())) == pytest.approx(4 * LARGE.nbytes, rel=0.03)


@pytest.mark.slow
def test_the_cache_is_limited_unless_tmpdir_is_set(saved_by_three, monkeypatch):
    monkeypatch.setattr(archives, "_DEFAULT_CACHE_BYTES", LARGE.nbytes)
    monkeypatch.delenv("TMPDIR", raising=False)
    assert sum(resume(saved_by_three, Group())) == pytest.approx(3 * LARGE.nbytes, rel=0.03)

    monkeypatch.setenv("TMPDIR", str(saved_by_three))
    assert sum(resume(saved_by_three, Group())) == pytest.approx(2 * LARGE.nbytes, rel=0.03)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("function", "effect"),
    [
        ("tempfile.gettempdir", os_error(errno.ENOENT)),
        ("os.pwrite", os_error(errno.ENOSPC)),
        ("os.pwrite", lambda descriptor, data, offset: 1),
        ("os.pread", os_error(errno.EIO)),
        ("os.pread", lambda descriptor, size, offset: bytes(size)),
    ],
    ids=["no folder", "full", "short write", "unreadable", "lost write"],
)
def test_a_failing_temporary_folder_only_costs_a_download(function, effect, saved_by_three):
    with mock.patch(function, side_effect=effect):
        requests = resume(saved_by_three, Group())
    assert sum(requests) == pytest.approx(4 * LARGE.nbytes, rel=0.03)


@pytest.mark.slow
def test_a_failed_download_of_an_old_format_raises_on_all_ranks(tmp_path, monkeypatch):
    (tmp_path / "epoch-000001.tfdist").write_bytes(
        pack(at_epoch(1) | {"format": 3, "ranks": 1}, {"v0": LARGE})
    )
    original = Folder._read

    def read_only_the_tail(storage, name, start, stop):
        if start == 0:
            raise PermissionError
        return original(storage, name, start, stop)

    def read(group):
        with pytest.raises(StorageError, match="PermissionError"):
            newest(Folder(tmp_path), group)

    monkeypatch.setattr(Folder, "_read", read_only_the_tail)
    on_threads(2, read)


def test_a_broadcast_from_a_renumbered_rank_is_not_loaded(saved_by_three, monkeypatch):
    broadcast = Group.broadcast_array
    monkeypatch.setattr(Group, "broadcast_array", lambda self, array, root: broadcast(self, array))
    on_threads(3, lambda group: resume(saved_by_three, group))


def test_a_read_that_fails_on_one_rank_raises_on_all(saved_by_three):
    def read(group):
        storage = Folder(saved_by_three)
        _, checkpoint = newest(storage, group)
        if group.rank == 1:
            storage._read = mock.Mock(side_effect=PermissionError)
        with pytest.raises(StorageError, match="PermissionError"):
            checkpoint.whole("v0")

    on_threads(3, read)


def test_another_run_on_a_local_disk_is_ignored(tmp_path):
    def read(group):
        folder = tmp_path / str(group.rank)
        save(folder, at_epoch(1), {"v0": WHOLE + group.rank})
        return newest(Folder(folder), group)[1].read("v0", part_of(group).span)

    np.testing.assert_array_equal(np.concatenate(on_threads(2, read)), WHOLE)


@pytest.mark.slow
def test_damage_to_any_byte_is_harmless_or_reported(tmp_path):
    save(tmp_path, at_epoch(1), {"v0": WHOLE[:3], "v1": WHOLE[3:6]})
    expected = load(tmp_path)
    (path,) = files(tmp_path)
    intact = path.read_bytes()
    errors = set()
    for index in range(len(intact)):
        damaged = bytearray(intact)
        damaged[index] ^= 0x41
        path.write_bytes(damaged)
        try:
            np.testing.assert_equal(load(tmp_path), expected)
        except CheckpointError as error:
            errors.add(type(error))
    assert errors == {CheckpointError}


def test_reads_overlap_but_stay_close_to_their_consumer():
    together = threading.Barrier(3)
    begun = []

    def read(number):
        begun.append(number)
        if number < 3:
            together.wait(10)
        return number

    for expected, number in enumerate(map_concurrently(read, range(12), 3)):
        time.sleep(0.002)
        assert number == expected
        assert max(begun) <= number + 3


def test_parts_are_uploaded_concurrently_with_bounded_memory():
    together = threading.Barrier(3)
    parts = {}

    def call(method, **arguments):
        if method == "upload_part":
            together.wait(10)
            time.sleep(0.002)
            parts[arguments["PartNumber"]] = arguments["Body"]
        return {"UploadId": "1"}

    def fill(file):
        for start in range(0, 84, 7):
            file.write(bytes(range(start, start + 7)))
            assert start + 7 - 10 * len(parts) <= 40

    upload = S3Upload(None, "s3://runs/file", part_bytes=10, concurrency=3)
    upload._call = call
    upload.run(fill)
    assert b"".join(parts[number] for number in range(1, 10)) == bytes(range(84))


def test_the_layout_is_gathered_only_when_it_changes_and_never_broadcast(tmp_path):
    def write(group):
        writer = CheckpointWriter(Folder(tmp_path), group, 1)
        group.broadcast_bytes = mock.Mock(wraps=group.broadcast_bytes)
        layouts = []
        for epoch, boundary in enumerate((40, 40, 50)):
            span = [range(20), range(20, boundary), range(boundary, 77)][group.rank]
            save_with(writer, epoch, Shard(WHOLE[span], WHOLE.shape, span))
            layouts.append(writer._layout)
        assert layouts[0] is layouts[1]
        assert b"shards" not in group.broadcast_bytes.call_args.args[0]

    on_threads(3, write)
    about, arrays = load(tmp_path)
    shards = [[0, 20, 0], [20, 50, 1], [50, 77, 2]]
    assert about["arrays"] == {"v0": {"dtype": "<f4", "shape": [77], "shards": shards}}
    np.testing.assert_array_equal(arrays["v0"], WHOLE)


def test_the_lowest_holder_writes_a_shard():
    spans = np.array([[[0, 0]], [[4, 8]], [[4, 8]], [[0, 4]], [[0, 4]]])
    assert ShardLayout({"v0": (8,)}, spans).writers == [0, 1, 3]
    with refused(StateLostError, array="v0"):
        ShardLayout({"v0": (8,)}, spans[:3])


def test_a_rank_sends_to_rank_0_only_until_it_reaches_the_folder(tmp_path, monkeypatch, caplog):
    monkeypatch.delattr(Group, "broadcast_array")
    monkeypatch.setattr(checkpoint_writer, "_REPROBE_FACTOR", 0)

    def write(group):
        storage = Folder(tmp_path)
        writer = CheckpointWriter(storage, group, 1)
        group.send_to_chief = mock.Mock(wraps=group.send_to_chief)
        if group.rank == 2:
            storage._names = set
        save_with(writer, 1, part_of(group))
        vars(storage).pop("_names", None)
        for epoch, may_reprobe in ((2, False), (3, True)):
            writer.may_reprobe = may_reprobe
            save_with(writer, epoch, part_of(group))
        assert [call.args[1] for call in group.send_to_chief.call_args_list] == [2, 2]

    on_threads(3, write)
    assert caplog.text.count("1 of 3 ranks, such as rank 2") == 1
    assert len(os.listdir(tmp_path)) == 3


def test_only_rank_0_stats_files_and_only_to_resume(tmp_path):
    with mock.patch.object(Folder, "_sizes", autospec=True, side_effect=Folder._sizes) as sizes:
        save_parts(tmp_path, 1)
        on_threads(4, lambda group: newest(Folder(tmp_path), group))
    assert sizes.call_count == 1


@pytest.mark.parametrize("method", ["_names", "_write", "_read"])
def test_a_stale_nfs_handle_is_retried(method, tmp_path, monkeypatch):
    errors = [os_error(errno.ESTALE), os_error(errno.EIO)]
    original = getattr(Folder, method)

    def flaky(*arguments):
        if errors:
            raise errors.pop()
        return original(*arguments)

    monkeypatch.setattr(Folder, method, flaky)
    monkeypatch.setattr(Folder, "delays_s", (0, 0))
    save(tmp_path, at_epoch(1), {"v0": WHOLE})
    np.testing.assert_array_equal(load(tmp_path)[1]["v0"], WHOLE)
    assert not errors


def test_a_mount_without_rename_is_refused_on_all_ranks(tmp_path, monkeypatch):
    def check(group):
        with refused(StorageError, directory=str(tmp_path)) as caught:
            CheckpointWriter(Folder(tmp_path), group, 1).check_writable()
        caught.match("s3://")

    monkeypatch.setattr(os, "replace", mock.Mock(side_effect=os_error(errno.ENOSYS)))
    on_threads(2, check)
    assert not os.listdir(tmp_path)


def test_the_probe_frees_a_disk_that_a_killed_save_has_filled(tmp_path, monkeypatch):
    (tmp_path / ".epoch-000001.tfdist.ab.tmp").touch()
    monkeypatch.setattr(Folder, "_write", mock.Mock(side_effect=[os_error(errno.ENOSPC), None]))
    CheckpointWriter(Folder(tmp_path), Group(), 1).check_writable()
    assert not os.listdir(tmp_path)


@pytest.mark.slow
def test_a_misspelt_bucket_is_refused_and_a_failed_upload_leaves_no_parts():
    pytest.importorskip("s3fs")
    pytest.importorskip("moto")

    def fail(file):
        file.write(bytes(11 * 2**20))
        raise PermissionError

    with faults.s3_server():
        with refused(StorageError, directory="s3://rnus/new"):
            CheckpointWriter(storage_at("s3://rnus/new"), Group(), 1).check_writable()
        bucket = storage_at("s3://runs/new")
        CheckpointWriter(bucket, Group(), 1).check_writable()
        with pytest.raises(StorageError):
            bucket.write("file", fail)
        assert not bucket.names()
        uploads = bucket._files.list_multipart_uploads("runs")
        assert "new/file" not in [upload["Key"] for upload in uploads]
