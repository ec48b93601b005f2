"""`tfdist.data.records` in one process, which also plays single ranks of large jobs."""

import importlib.util
import logging
import os
import pathlib
import time

import numpy as np
import pytest
import tensorflow as tf

from tests.support.data.record_files import (
    bytes_read,
    id_of,
    ids_of,
    simulated,
    size_of,
    write_records,
)
from tfdist.data import records
from tfdist.data.datasets.global_input import GlobalInput
from tfdist.data.sharding_plan import explain_plan
from tfdist.data.tfrecords import index
from tfdist.data.tfrecords.positions import permuted
from tfdist.errors import ArgumentTypeError, InvalidArgumentError, UnsupportedError, UsageError


@pytest.mark.every_stack
def test_it_has_the_records_of_tfrecord_dataset(tmp_path):
    folder = tmp_path / "données [1]"
    folder.mkdir()
    paths = write_records(str(folder), 3, 0, 1, 20)
    with tf.io.TFRecordWriter(paths[2]) as writer:
        writer.write(b"")
    expected = list(tf.data.TFRecordDataset(paths).as_numpy_iterator())
    pattern = tmp_path / "donn*" / "part-*"
    for files in (pattern, str(pattern), paths, set(paths), np.array(paths), tf.constant(paths)):
        assert list(records(files).as_numpy_iterator()) == expected
    assert len(records(paths)) == len(records(paths, shuffle=True)) == 24
    assert ids_of(records([paths[3], paths[0]])) == [*range(4, 24), 0, 1, 2]
    assert ids_of(records(paths[0])) == [0, 1, 2]


@pytest.mark.every_stack
def test_each_pass_is_another_permutation_that_the_seed_decides(tmp_path):
    tf.random.set_seed(None)
    paths = write_records(str(tmp_path), 40, 60)
    shuffled = records(paths, shuffle=True, seed=3)
    passes = [ids_of(shuffled), *np.reshape(ids_of(shuffled.repeat(2)), (2, -1)).tolist()]
    assert [sorted(one) for one in passes] == [list(range(100))] * 3
    assert len(set(map(tuple, passes))) == 3
    assert ids_of(records(paths, shuffle=True, seed=3)) == passes[0]
    assert ids_of(records(paths, shuffle=True, seed=4)) != passes[0]
    # Checkpoints depend on this order, on every version of TensorFlow.
    assert passes[0][:6] == [90, 45, 53, 63, 29, 2]


@pytest.mark.every_stack
@pytest.mark.parametrize("length", [1, 2, 3, 5, 2**16, 2**16 + 1, 2**18 + 1, 100_003])
def test_no_length_repeats_a_record(length):
    places = tf.range(length, dtype=tf.int64)
    numbers = permuted(tf.constant(12345 << 27, tf.int64), places, length)
    np.testing.assert_array_equal(np.sort(numbers), places)


def test_batches_of_sorted_files_mix_like_random_ones():
    places = tf.range(64_000, dtype=tf.int64)
    first, second = (
        permuted(tf.constant(key << 27, tf.int64), places, 64_000).numpy() for key in (1, 2)
    )
    classes = np.mean([len(set(batch)) for batch in (first // 2000).reshape(-1, 32)])
    assert classes == pytest.approx(32 * (1 - (31 / 32) ** 32), abs=0.15)
    for other in (second, places, np.roll(first, 1)):
        assert abs(np.corrcoef(first, other)[0, 1]) < 0.02


@pytest.mark.parametrize("compression", ["GZIP", "ZLIB"])
def test_a_compressed_file_is_refused(tmp_path, compression):
    with tf.io.TFRecordWriter(str(tmp_path / "packed"), compression) as writer:
        for _ in range(8):
            writer.write(os.urandom(100_000))  # more than gzip's header gives as a length
    with pytest.raises(InvalidArgumentError, match=r"is compressed.*packed"):
        records(tmp_path / "packed")


@pytest.mark.parametrize("size", [3, 10, 30, 249])
def test_a_truncated_file_is_refused(tmp_path, size):
    paths = write_records(str(tmp_path), 10, 10)
    os.truncate(paths[1], size)
    with pytest.raises(InvalidArgumentError, match=r"is truncated.*part-0001"):
        records(paths)


def test_zeros_that_an_interrupted_copy_leaves_are_no_records(tmp_path):
    (path,) = write_records(str(tmp_path), 3)
    os.truncate(path, os.path.getsize(path) + 64)
    with pytest.raises(InvalidArgumentError, match="is truncated"):
        records(path)


def test_a_pattern_may_match_any_folders(tmp_path):
    (tmp_path / "a/b").mkdir(parents=True)
    write_records(str(tmp_path), 3)
    write_records(str(tmp_path / "a/b"), 4)
    assert len(records(f"file://{tmp_path}/**/part-*")) == 7


def test_bad_arguments_are_named(tmp_path, monkeypatch):
    (path,) = write_records(str(tmp_path), 4)
    (tmp_path / "empty").touch()
    (tmp_path / "table.csv").write_text("label,text\n1,good\n")
    for arguments, error, message in (
        ((tmp_path / "train-*",), InvalidArgumentError, "found no file"),
        (([],), InvalidArgumentError, "found no file"),
        (([tmp_path / "part-*"],), InvalidArgumentError, "a list takes no patterns"),
        ((tmp_path,), InvalidArgumentError, "Pass a pattern"),
        ((tmp_path / "empty",), InvalidArgumentError, "All files are empty"),
        ((tmp_path / "table.csv",), InvalidArgumentError, "no TFRecord file"),
        (("gs://bucket/train-*",), UnsupportedError, "Mount the bucket"),
        ((None,), ArgumentTypeError, "a pattern or a list"),
        ((tf.data.Dataset.list_files(path),), ArgumentTypeError, "a pattern or a list"),
        ((path, 1000), ArgumentTypeError, "there is no buffer"),
        ((path, True, 1.5), ArgumentTypeError, "`seed` must be"),
        ((path, False, 1), InvalidArgumentError, "needs `shuffle=True`"),
    ):
        with pytest.raises(error, match=message):
            records(*arguments)
    with pytest.raises(UsageError, match="not within `interleave`"):
        tf.data.Dataset.list_files(path).interleave(records)
    monkeypatch.setattr(index, "MAX_RECORDS", 7)
    with pytest.raises(InvalidArgumentError, match="too many records"):
        records([path, path])


@pytest.mark.every_stack
@pytest.mark.parametrize("change", ["rewritten", "removed", "truncated", "damaged"])
def test_a_file_that_changes_is_named_within_a_pass_and_before_the_next(tmp_path, change):
    paths = write_records(str(tmp_path), 2, 5)
    dataset = records(paths).batch(7)
    iterator = iter(dataset)
    if change == "rewritten":
        write_records(str(tmp_path), 2, 5, padding=1, name="new")
        os.replace(tmp_path / "new-0001", paths[1])
    elif change == "removed":
        os.remove(paths[1])
    elif change == "truncated":
        os.truncate(paths[1], 30)
    else:
        data = pathlib.Path(paths[1]).read_bytes()
        pathlib.Path(paths[1]).write_bytes(data[:14] + b"x" + data[15:])
    with pytest.raises(tf.errors.InvalidArgumentError, match=r"part-0001.*has changed since"):
        next(iterator)
    with pytest.raises(InvalidArgumentError, match="part-0001"):
        iter(dataset)


def test_the_index_reads_only_headers_and_reports_progress(tmp_path, monkeypatch, caplog):
    paths = write_records(str(tmp_path), 50, 50, padding=20_000)
    records(paths)
    before = bytes_read()
    records(paths)
    assert bytes_read() - before < 0.002 * size_of(paths)

    read = index.record_bounds
    monkeypatch.setattr(index, "_PROGRESS_S", 0.02)
    monkeypatch.setattr(index, "record_bounds", lambda file: time.sleep(0.2) or read(file))
    with caplog.at_level(logging.INFO, "tfdist"):
        assert len(records(paths)) == 100
    assert "this rank has finished 0 of its 2 files" in caplog.text


PIPELINES = {
    "plain": lambda data: data.map(id_of).batch(8),
    "repeated samples": lambda data: data.map(id_of).repeat(3).batch(8, drop_remainder=True),
    "repeated batches": lambda data: data.batch(8).map(id_of).repeat(2),
    "a range": lambda data: data.take(30).skip(5).map(id_of).skip(2).take(40).repeat(2).batch(8),
    "beyond its end": lambda data: data.skip(99).batch(8).map(id_of),
    "taken after repeat": lambda data: data.repeat().take(50).map(id_of).batch(8),
    "shuffled again": lambda data: data.map(id_of).shuffle(5, seed=1).batch(8),
}


@pytest.mark.slow
@pytest.mark.parametrize("shuffle", [False, True])
@pytest.mark.parametrize("name", PIPELINES)
def test_the_shards_of_ranks_are_the_batches_of_one_process(tmp_path, name, shuffle):
    paths = write_records(str(tmp_path), 20, 1, 13)

    def create():
        return PIPELINES[name](records(paths, shuffle, 1 if shuffle else None))

    whole = create()
    sources = [GlobalInput(create(), simulated(rank, 3)) for rank in range(3)]
    assert not any(source.repeats_work for source in sources)
    for _ in range(2):
        shards = [[shard.numpy() for _, shard in source.dataset] for source in sources]
        joined = [np.concatenate(parts).tolist() for parts in zip(*shards, strict=True)]
        assert joined == [batch.tolist() for batch in whole.as_numpy_iterator()]


def test_it_is_explained_by_its_name(tmp_path):
    dataset = records(write_records(str(tmp_path), 4), shuffle=True)

    def explain(samples):
        return explain_plan(GlobalInput(samples.batch(2), simulated(0, 2)).plan, 2).splitlines()[2:]

    assert explain(dataset) == ["records  its own, 1 of 2"]
    of_filter, of_records = explain(dataset.filter(lambda record: id_of(record) > 0))
    assert "shard_input=True" in of_filter
    assert of_records == "records  all"


@pytest.fixture(scope="module")
def imagenet(tmp_path_factory):
    """The example, and ImageNet's numbers of files, with fewer and smaller images."""
    path = pathlib.Path(__file__).parents[2] / "examples" / "imagenet.py"
    spec = importlib.util.spec_from_file_location("imagenet", path)
    example = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(example)

    folder = tmp_path_factory.mktemp("imagenet")
    record = tf.train.Example()
    jpeg = tf.io.encode_jpeg(np.zeros((16, 16, 3), "uint8")).numpy()
    record.features.feature["image/encoded"].bytes_list.value.append(jpeg + bytes(20_000))
    record.features.feature["image/class/label"].int64_list.value.append(1)
    for name, num_files, count in (("train", 1024, 8), ("validation", 128, 64)):
        with tf.io.TFRecordWriter(str(folder / f"{name}-0")) as writer:
            for _ in range(count):
                writer.write(record.SerializeToString())
        for number in range(1, num_files):
            os.link(folder / f"{name}-0", folder / f"{name}-{number}")
    return example, folder


@pytest.mark.slow
@pytest.mark.parametrize("split", ["train", "validation"])
def test_a_rank_of_the_example_reads_its_share_at_any_size(imagenet, split):
    example, folder = imagenet
    create = example.training_batches if split == "train" else example.validation_batches
    samples = example.read_samples(str(folder), split, f"{split}-*", shuffle=split == "train")
    batches = create(samples, 8, 4096)
    for size in (8, 256, 2048):
        iterator = iter(GlobalInput(batches, simulated(size - 1, size)).dataset)
        before = bytes_read()
        assert sum(len(labels) for _, (_, labels) in iterator) == 8192 // size
        assert (bytes_read() - before) / size_of(folder.glob(f"{split}-*")) <= 1.1 / size
