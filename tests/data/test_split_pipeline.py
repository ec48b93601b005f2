"""The shares of a pipeline add up to what one process reads, or it is not split."""

import numpy as np
import pytest
import tensorflow as tf

from tests.support.data.counting import parse
from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.data.causes import Unsplit
from tfdist.data.explanation import explain_split
from tfdist.data.split.pipeline import split_pipeline
from tfdist.data.split.rows import deserialize, RowQueue, serialize
from tfdist.data.split.share import CannotSplitError
from tools import input_rules

Dataset = tf.data.Dataset
RANKS = 4


def batches_of_ranks(dataset):
    worlds = [World(rank, Topology(("a",) * RANKS, (1,) * RANKS)) for rank in range(RANKS)]
    shares = [split_pipeline(dataset, world).dataset for world in worlds]
    return [batch.numpy().tolist() for share in shares for batch in share]


@pytest.fixture
def file(tmp_path):
    path = tmp_path / "rows"
    path.write_text("\n".join("bad" if row == 4 else str(row) for row in range(16)))
    return str(path)


@pytest.mark.slow
def test_a_bad_record_shifts_no_other(file):
    for rows in (
        tf.data.experimental.CsvDataset(file, [tf.int32]).map(lambda row: row),
        Dataset.from_tensor_slices([file]).flat_map(
            lambda name: tf.data.TextLineDataset(name).map(parse)
        ),
    ):
        batches = batches_of_ranks(rows.ignore_errors().shuffle(4).batch(4))
        assert sorted(sum(batches, [])) == [row for row in range(16) if row != 4]


def test_the_explanation_tells_keeping_a_share_from_reading_one(file):
    world = World(0, Topology(("a",) * RANKS, (1,) * RANKS))
    records = explain_split(tf.data.TextLineDataset([file]).shuffle(16).batch(4), world)
    assert "each rank keeps 1/4" in records
    assert "read by 4 ranks" in records
    assert "tensor_slice" not in records
    assert "each rank reads 1/4" in explain_split(Dataset.range(16).shuffle(16).batch(4), world)


def test_groups_stay_complete():
    queries = Dataset.range(16).group_by_window(lambda n: n // 4, lambda _, rows: rows.batch(4), 4)
    assert sorted(batches_of_ranks(queries)) == np.arange(16).reshape(4, 4).tolist()


def test_a_map_that_mixes_samples_gets_whole_batches():
    mixed = Dataset.range(21).shuffle(21, 1).batch(4).map(lambda batch: batch[::-1])
    batches = batches_of_ranks(mixed)
    assert sorted(map(len, batches)) == [1, 4, 4, 4, 4, 4]
    assert sorted(sum(batches, [])) == list(range(21))


def test_zipped_maps_with_one_seed_stay_paired():
    draws = [Dataset.range(8).map(lambda _: tf.random.uniform([], seed=3)) for _ in range(2)]
    pairs = Dataset.zip(tuple(draws)).map(lambda *pair: tf.stack(pair)).batch(4)
    images, masks = np.concatenate(batches_of_ranks(pairs)).T
    np.testing.assert_array_equal(images, masks)
    assert len(set(images)) == 8


def test_what_could_lose_or_leak_samples_is_not_split(file):
    drawn = Dataset.range(20).map(lambda n: (n, tf.random.uniform([], seed=3)))
    for dataset in (
        drawn.filter(lambda _, draw: draw < 0.8).batch(4),
        Dataset.range(20).shuffle(20, 1).take(8).batch(4),
        tf.data.TextLineDataset(file).shuffle(16).batch(8).filter(lambda rows: tf.size(rows) == 8),
    ):
        with pytest.raises(CannotSplitError):
            batches_of_ranks(dataset)


def test_ragged_sparse_and_string_samples_can_be_sent():
    batch = {
        "ragged": tf.ragged.constant([[1], [2, 3]]),
        "sparse": tf.sparse.from_dense([[0, 4], [5, 0]]),
        "text": tf.constant(["a", "b"]),
    }
    queue = RowQueue(())
    queue.push(batch)
    queue.push(deserialize(serialize(batch), tf.nest.map_structure(tf.type_spec_from_value, batch)))
    rows = queue.pop(3)
    assert rows["ragged"].to_list() == [[1], [2, 3], [1]]
    assert tf.sparse.to_dense(rows["sparse"]).numpy().tolist() == [[0, 4], [5, 0], [0, 4]]
    assert rows["text"].numpy().tolist() == [b"a", b"b", b"a"]
    assert len(queue) == 1


def share_of(dataset, rank=0):
    return split_pipeline(dataset, World(rank, Topology(("a",) * RANKS, (1,) * RANKS)))


@pytest.mark.parametrize(("buffer", "readers"), [(16, 1), (32, 2), (128, 4), (-2, 4)])
def test_files_are_split_only_if_a_share_fills_the_buffer_twice(tmp_path, buffer, readers):
    names = [str(tmp_path / f"{number:02}") for number in range(16)]
    for number, name in enumerate(names):
        np.savetxt(name, range(8 * number, 8 * number + 8), "%d")
    lines = Dataset.list_files(names).interleave(tf.data.TextLineDataset, 2)
    dataset = lines.shuffle(buffer).map(parse).batch(8)
    assert share_of(dataset).readers_per_file == readers
    assert sorted(sum(batches_of_ranks(dataset), [])) == list(range(128))


def test_records_that_a_filter_drops_do_not_fill_the_buffer(tmp_path):
    names = [str(tmp_path / str(number)) for number in range(RANKS)]
    for number, name in enumerate(names):
        np.savetxt(name, range(100 * number, 100 * number + 100), "%d")
    samples = tf.data.TextLineDataset(names).map(parse)
    assert share_of(samples.shuffle(40).batch(8)).readers_per_file == 1
    few = samples.filter(lambda sample: sample % 10 == 0)
    assert share_of(few.shuffle(40).batch(8)).readers_per_file == RANKS


def test_alternating_classes_reach_every_rank(tmp_path):
    np.savetxt(tmp_path / "rows", range(400), "%d")
    dataset = tf.data.TextLineDataset(str(tmp_path / "rows")).map(parse).shuffle(400).batch(8)
    for rank in range(RANKS):
        classes = np.concatenate(list(share_of(dataset, rank).dataset)) % RANKS
        assert np.bincount(classes, minlength=RANKS).min() > 12


def with_flips(samples):
    """Yields each label, and 4 more for the flipped sample."""
    views = samples.shuffle(400).flat_map(lambda _, y: Dataset.from_tensor_slices([y, y + 4]))
    return views.shuffle(800).batch(8)


@pytest.mark.parametrize(
    "samples",
    [
        lambda labels: Dataset.from_tensor_slices((np.linspace(0, 1, 400), labels)),
        lambda labels: Dataset.from_tensor_slices(([f"{n}/scan.npy" for n in range(400)], labels)),
        lambda labels: Dataset.range(400).map(lambda n: (tf.cast(n, tf.float32), n % 4)),
    ],
    ids=["floats", "equal names", "mapped"],
)
def test_records_are_never_assigned_by_their_label(samples):
    with pytest.raises(CannotSplitError) as raised:
        share_of(with_flips(samples(np.arange(400) % 4)))
    assert raised.value.reason.cause is Unsplit.EQUAL_NAMES


@pytest.mark.slow
def test_short_files_with_distinct_names_give_each_rank_all_classes():
    names = Dataset.from_tensor_slices([f"scans/{n}.npy" for n in range(400)])
    dataset = with_flips(Dataset.zip((names, Dataset.from_tensor_slices(np.arange(400) % 4))))
    shares = [np.concatenate(list(share_of(dataset, rank).dataset)) for rank in range(RANKS)]
    counts = np.array([np.bincount(share, minlength=8) for share in shares])
    assert counts.sum(0).tolist() == [100] * 8
    assert counts.min() > 8


@pytest.mark.parametrize(
    ("create", "cause"),
    [
        (lambda data, folder: data.snapshot(folder).shuffle(9), Unsplit.UNKNOWN),
        (lambda data, _: data.shuffle(9).flat_map(Dataset.range), Unsplit.VARYING_ORDER),
        (
            lambda data, _: data.map(lambda n: tf.numpy_function(abs, [n], tf.int64)).shuffle(9),
            Unsplit.PYTHON_READER,
        ),
        (
            lambda data, _: data.map(tf.as_string).map(
                lambda path: tf.numpy_function(int, [path], tf.int64)
            ),
            Unsplit.SEQUENTIAL_PYTHON,
        ),
        (lambda data, _: data.map(lambda _: tf.timestamp()).shuffle(9), Unsplit.STATE),
    ],
)
def test_the_cause_of_a_fallback(tmp_path, create, cause):
    dataset = create(Dataset.range(20), str(tmp_path)).map(lambda n: tf.reshape(n, [])).batch(4)
    with pytest.raises(CannotSplitError) as raised:
        share_of(dataset)
    assert raised.value.reason.cause is cause


def test_the_manual_lists_the_table_and_the_causes():
    page = input_rules.PAGE.read_text()
    assert input_rules.refresh(page) == page, "run python -m tools.input_rules"
