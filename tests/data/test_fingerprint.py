import numpy as np
import pytest
import tensorflow as tf

from tfdist.data.checks.fingerprint import fingerprint_of, numbered

NUMBERS = np.arange(12).reshape(4, 3)
LONG = np.zeros((2, 3000), "float32")


@pytest.mark.parametrize(
    "batch",
    [
        NUMBERS,
        NUMBERS.astype("float16"),
        NUMBERS > 5,
        [["a", "b"], ["c", "d"]],
        {"a": NUMBERS, "b": ["x", "y", "z", "w"]},
        tf.ragged.constant([[1], [2, 3], []]),
        tf.sparse.from_dense(NUMBERS),
        tf.constant(3),
    ],
    ids=lambda batch: type(batch).__name__,
)
def test_a_fingerprint_depends_on_the_samples_and_their_order(batch):
    is_composite = isinstance(batch, tf.RaggedTensor | tf.SparseTensor)
    batch = (
        batch
        if is_composite
        else tf.nest.map_structure(
            tf.constant,
            batch if isinstance(batch, dict) or tf.is_tensor(batch) else np.array(batch),
        )
    )
    assert int(fingerprint_of(batch)) == int(fingerprint_of(batch))
    if not is_composite and all(part.shape.rank for part in tf.nest.flatten(batch)):
        assert int(fingerprint_of(tf.nest.map_structure(lambda part: part[::-1], batch))) != int(
            fingerprint_of(batch)
        )


def test_floats_count_only_where_there_is_nothing_else():
    assert int(fingerprint_of((tf.constant([0.1]), tf.constant([1])))) == int(
        fingerprint_of((tf.constant([0.2]), tf.constant([1])))
    )
    assert int(fingerprint_of(tf.constant([0.1]))) != int(fingerprint_of(tf.constant([0.2])))


def test_the_start_of_long_samples():
    other = LONG.copy()
    other[:, -1] = 1
    assert int(fingerprint_of(tf.constant(LONG))) == int(fingerprint_of(tf.constant(other)))
    assert int(fingerprint_of(tf.constant(LONG), covers="all")) != int(
        fingerprint_of(tf.constant(other), covers="all")
    )


def test_only_the_name_of_a_path_counts():
    assert int(fingerprint_of(tf.constant(["/a/b/1.png"]))) == int(
        fingerprint_of(tf.constant(["/other/1.png"]))
    )
    assert int(fingerprint_of(tf.constant(["/a/1.png"]))) != int(
        fingerprint_of(tf.constant(["/a/2.png"]))
    )


def test_classes_count_wherever_they_are():
    cats = [f"/a/cats/{number}.png" for number in range(2)]
    dogs = [f"/a/dogs/{number}.png" for number in range(2)]
    elsewhere = [name.replace("/a/", "/scratch/rank1/") for name in cats + dogs]
    assert int(fingerprint_of(tf.constant(cats + dogs))) == int(
        fingerprint_of(tf.constant(elsewhere))
    )
    assert int(fingerprint_of(tf.constant(cats + dogs))) != int(
        fingerprint_of(tf.constant(dogs + cats))
    )


@pytest.mark.slow
def test_labels_alone():
    first = (tf.zeros([2, 4]), tf.constant([1, 2]))
    second = (tf.ones([2, 4]), tf.constant([1, 2]))
    assert int(fingerprint_of(first, "labels")) == int(fingerprint_of(second, "labels"))
    assert int(fingerprint_of(first, "labels")) != int(
        fingerprint_of((first[0], tf.constant([2, 1])), "labels")
    )
    assert int(fingerprint_of(first[0], "labels")) == 0
    of_any_shape = tf.function(
        lambda *batch: fingerprint_of(batch, "labels"),
        [tf.TensorSpec([None, None]), tf.TensorSpec([None, None], tf.int32)],
    )
    first, second = ((x, y[:, None]) for x, y in (first, second))
    assert (
        int(of_any_shape(*first))
        == int(of_any_shape(*second))
        != int(of_any_shape(first[0], first[1][::-1]))
    )
    prices = (first[0], tf.constant([[0.1], [0.2]]))
    assert int(fingerprint_of(prices, "labels")) == int(
        fingerprint_of((second[0], prices[1]), "labels")
    )
    assert int(fingerprint_of(prices, "labels")) != int(
        fingerprint_of((first[0], prices[1][::-1]), "labels")
    )


def test_empty_batches_and_batch_numbers():
    assert int(fingerprint_of(tf.zeros([0, 3]))) == int(fingerprint_of(tf.zeros([0, 3])))
    assert int(numbered(fingerprint_of(tf.constant([1])), 7)) % 2**20 == 7
    assert int(numbered(tf.constant(-1, tf.int64), 7)) > 0
