"""Rank 0 reads Python input for all ranks, and the result is that of one process."""

import itertools
import threading
import time

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.data.counting import (
    counting_model,
    fit,
    IDS,
    Interrupt,
    Interrupted,
    numpy_features,
)
from tests.support.data.python_inputs import (
    ALL_IDS,
    as_dataset,
    BATCH,
    Shuffled,
    shuffled_batches,
    STEPS,
)
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tests.support.references import plain_reference
from tests.support.training import assert_equal_on_all_ranks
from tfdist._compat.keras_version import KERAS_3
from tfdist.errors import RankMismatchError, UnsupportedError

pytestmark = pytest.mark.slow
TWO = Layout(2, 1, "mpi")
SIZES = (12, 12, 7, 12, 1)  # the last leaves replicas without a sample
X = np.random.default_rng(0).normal(size=(sum(SIZES), 3)).astype("float32")
ROWS = np.split(np.arange(len(X)), np.cumsum(SIZES)[:-1])


def batches_of(ids):
    yield from map(numpy_features, np.reshape(ids, (-1, BATCH)))


def nested_batch(index):
    x = X[ROWS[index]]
    return {"a": x[:, :2], "b": x[:, 2:]}, x.sum(1, keepdims=True), np.abs(x[:, 0])


def nested_batches():
    yield from map(nested_batch, itertools.cycle(range(len(SIZES))))


class Nested(keras.utils.Sequence):
    def __len__(self):
        return len(SIZES)

    def __getitem__(self, index):
        return nested_batch(index)


def results_of(make, **compile_arguments):
    inputs = {"a": keras.Input((2,), name="a"), "b": keras.Input((1,), name="b")}
    joined = keras.layers.Concatenate()(list(inputs.values()))
    model = keras.Model(inputs, keras.layers.Dense(1, kernel_initializer="ones")(joined * 2))
    model.compile(keras.optimizers.SGD(0.02), "mse", weighted_metrics=["mae"], **compile_arguments)
    steps = len(SIZES)
    history = model.fit(
        make(),
        validation_data=Nested(),  # where Keras continues a generator depends on its prefetching
        epochs=3,
        steps_per_epoch=steps,
        validation_steps=steps,
        shuffle=False,
        verbose=0,
    ).history
    return [
        *history.values(),
        *model.get_weights(),
        model.evaluate(make(), steps=steps, verbose=0),
        model.predict(make(), steps=steps, verbose=0),
    ]


def all_results():
    return [
        *results_of(nested_batches),
        *results_of(Nested),
        *results_of(Nested, steps_per_execution=5),
        *results_of(nested_batches, run_eagerly=True),
    ]


@on_ranks(TWO, Layout(3, 1, "tensorflow"), Layout(2, 2, "mpi"))
def test_nested_weighted_and_uneven_batches_give_the_result_of_plain_keras():
    expected = plain_reference("python input", all_results)
    tfdist.distribute()
    for actual, right in zip(all_results(), expected, strict=True):
        np.testing.assert_allclose(actual, right, rtol=1e-4, atol=1e-5)


@pytest.mark.every_stack
@on_ranks(TWO)
def test_each_sample_is_trained_on_once_in_each_epoch():
    strategy = tfdist.distribute()
    model = counting_model()

    def draw_on_rank_0(epoch, logs):
        np.random.rand(16 * strategy.is_chief)

    draw = keras.callbacks.LambdaCallback(on_epoch_end=draw_on_rank_0)
    threads = {"workers": 4} if KERAS_3 else {}
    inputs = {
        "unseeded generator": shuffled_batches(),
        "global generator": shuffled_batches(np.random),
        "from_generator": as_dataset(shuffled_batches).prefetch(2),
        "threads": Shuffled(read_s=0.001, **threads),
    }
    for name, data in inputs.items():
        seen = fit(model, data, [draw], epochs=4, steps_per_epoch=STEPS)
        assert [seen.samples(epoch) for epoch in range(4)] == [ALL_IDS] * 4, name
        assert seen.of_epoch(0) != seen.of_epoch(3), name


@on_ranks(TWO)
def test_a_split_before_the_strategy_leaks_no_test_sample():
    train = np.random.default_rng(this_rank()).permutation(IDS)[: IDS // 2]
    tfdist.distribute()
    seen = fit(counting_model(), batches_of(train), steps_per_epoch=STEPS // 2)
    assert seen.samples(0) == sorted(np.random.default_rng(0).permutation(IDS)[: IDS // 2])


@on_ranks(TWO)
def test_other_ranks_do_not_read_and_all_draw_alike_afterwards():
    strategy = tfdist.distribute()
    data = Shuffled()
    counting_model().fit(data, epochs=5, verbose=0)
    # Every rank reads its first batches, to learn their shapes and to compare them.
    assert data.num_reads >= 5 * STEPS if this_rank() == 0 else data.num_reads < 3 * STEPS
    assert_equal_on_all_ranks(strategy, [np.random.rand(3).astype("float32")])


class Lengths(keras.Model):
    def call(self, inputs):
        words = tf.cast(tf.strings.length(inputs["text"]), tf.float32)
        sparse = tf.sparse.reduce_sum(inputs["sparse"], 1)
        return tf.stack([words, tf.reduce_sum(inputs["ragged"], 1), sparse], 1)


@on_ranks(TWO)
def test_strings_and_ragged_and_sparse_tensors():
    tfdist.distribute()

    def batches():
        for numbers in ([1, 2, 3], [0, 4], [5]):
            yield {
                "text": ["é\0"[: 2 * bool(number)] * number for number in numbers],
                "ragged": tf.ragged.constant([[2.0] * number for number in numbers], tf.float32),
                "sparse": tf.sparse.from_dense([[0.0, number] for number in numbers]),
            }

    signature = {
        "text": tf.TensorSpec([None], tf.string),
        "ragged": tf.RaggedTensorSpec([None, None], tf.float32, 1),
        "sparse": tf.SparseTensorSpec([None, 2], tf.float32),
    }
    data = tf.data.Dataset.from_generator(batches, output_signature=signature)
    expected = np.outer([1, 2, 3, 0, 4, 5], [3, 2, 1])
    np.testing.assert_array_equal(Lengths().predict(data, verbose=0), expected)


@on_ranks(TWO)
def test_an_error_of_the_input_reaches_every_rank_after_the_batches_before_it():
    tfdist.distribute()
    model = counting_model()

    def damaged():
        yield from itertools.islice(shuffled_batches(), 5)
        raise OSError("cat.jpg is truncated")

    with pytest.raises(tf.errors.OpError, match=r"cat\.jpg is truncated"):
        fit(model, damaged(), steps_per_epoch=STEPS)
    assert int(model.optimizer.iterations.numpy()) == 5
    assert fit(model, shuffled_batches(), steps_per_epoch=STEPS).samples(0) == ALL_IDS


@on_ranks(TWO)
def test_stopping_within_an_epoch_leaves_no_thread_and_no_stale_batch():
    tfdist.distribute()
    model = counting_model()

    def stop(batch, logs):
        model.stop_training = batch == 2

    for _ in range(4):
        fit(model, Shuffled(), [keras.callbacks.LambdaCallback(on_train_batch_end=stop)])
        assert fit(model, Shuffled()).samples(0) == ALL_IDS
    assert [one.name for one in threading.enumerate()].count("tfdist-scatter") == 1


@on_ranks(TWO)
def test_input_that_the_script_splits_by_rank_is_refused_or_stated():
    remedies = "shard_input=True.*AutoShardPolicy.OFF"
    own = ALL_IDS[this_rank() :: 2]  # as from an environment variable
    with tfdist.HierarchicalStrategy().scope():
        model = counting_model()
    with pytest.raises(
        UnsupportedError, match="(?s)none of another rank's first samples.*" + remedies
    ):
        fit(model, Shuffled(own))
    with tfdist.HierarchicalStrategy().scope():
        model = counting_model()
    with pytest.raises(RankMismatchError):
        fit(model, Shuffled(ALL_IDS[: IDS - BATCH * this_rank()]))

    strategy = tfdist.HierarchicalStrategy()
    with strategy.scope():
        model = counting_model()
    own = ALL_IDS[strategy.rank :: strategy.size]
    for data in (batches_of(own), Shuffled(own), as_dataset(lambda: batches_of(own))):
        with pytest.raises(UnsupportedError, match="(?s)has read its rank.*" + remedies):
            fit(model, data, steps_per_epoch=STEPS // 2)
    assert int(model.optimizer.iterations.numpy()) == 0

    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
    stated = as_dataset(lambda: batches_of(own)).with_options(options)
    assert fit(model, stated, steps_per_epoch=STEPS // 2).samples(0) == ALL_IDS


def augmented(ids, labels=None):
    """Yields batches without end, with noise that no seed reaches."""
    rng = np.random.default_rng()
    for rows in itertools.cycle(np.reshape(ids, (-1, BATCH))):
        x, y = numpy_features(rows, rng.integers(1, 2**20, size=BATCH))
        yield x, y if labels is None else y * labels[rows, None]


LABELS = {
    "equal": None,
    "sorted": np.arange(IDS) // 16 + 1.0,
    "taking turns": np.arange(IDS) % 4 + 1.0,
    "shuffled": np.random.default_rng(0).integers(1, 5, IDS).astype("float32"),
}


@on_ranks(TWO)
def test_input_that_is_split_by_an_environment_variable_is_refused_in_its_first_epoch():
    tfdist.distribute()
    steps = STEPS // 2
    model = counting_model()
    refusal = "none of another rank's first samples"
    for own in (ALL_IDS[this_rank() :: 2], np.split(np.arange(IDS), 2)[this_rank()]):
        inputs = [
            lambda own=own: batches_of(own),
            lambda own=own: as_dataset(lambda: batches_of(own)).repeat(),
            *(lambda own=own, y=labels: augmented(own, y) for labels in LABELS.values()),
        ]
        for make in inputs:
            before = int(model.optimizer.iterations.numpy())
            with pytest.raises(UnsupportedError, match=refusal):
                fit(model, make(), epochs=3, steps_per_epoch=steps)
            assert int(model.optimizer.iterations.numpy()) - before < steps
        with pytest.raises(UnsupportedError, match=refusal):
            model.predict(batches_of(own), verbose=0)
        with pytest.raises(UnsupportedError, match=refusal):
            model.evaluate(augmented(own), steps=2, verbose=0)
        with pytest.raises(UnsupportedError, match=refusal):
            fit(model, Shuffled(), validation_data=augmented(own), validation_steps=2)


@on_ranks(TWO)
def test_a_generator_may_refill_one_buffer_and_outlive_an_error():
    tfdist.distribute()
    model = counting_model()
    memory = np.empty(4 * BATCH * 2 * IDS + 64, "uint8")
    aligned = memory[-memory.ctypes.data % 64 :][: memory.size - 64]  # TensorFlow does not copy it
    buffer = aligned.view("float32").reshape(BATCH, -1)

    def refilled():
        for ids in itertools.cycle(np.reshape(ALL_IDS, (-1, BATCH))):
            time.sleep(0.02)
            buffer[:], y = numpy_features(ids)
            yield buffer, y

    data = refilled()
    assert fit(model, data, epochs=2, steps_per_epoch=STEPS).samples(1) == ALL_IDS
    with pytest.raises(Interrupted):
        fit(model, data, [Interrupt(2)], steps_per_epoch=STEPS)
    assert fit(model, data, epochs=2, steps_per_epoch=STEPS).samples(1) == ALL_IDS


@on_ranks(TWO)
def test_unseeded_augmentation_is_not_taken_for_a_split():
    tfdist.distribute()
    data = augmented(ALL_IDS, LABELS["shuffled"])
    seen = fit(counting_model(), data, epochs=10, steps_per_epoch=STEPS)
    assert seen.samples(9) == ALL_IDS


@on_ranks(TWO)
def test_a_script_that_knows_its_rank_may_continue_a_seeded_generator():
    assert tfdist.distribute().rank == this_rank()
    model = counting_model()
    rng = np.random.default_rng(0)
    data = shuffled_batches(rng)
    validation = {"validation_data": shuffled_batches(rng), "validation_steps": STEPS}
    for _ in range(2):
        seen = fit(model, data, epochs=3, steps_per_epoch=STEPS, **validation)
        assert sum(seen.sizes(2)) == IDS
    with pytest.raises(UnsupportedError, match="none of another rank's first samples"):
        fit(model, batches_of(ALL_IDS[this_rank() :: 2]), steps_per_epoch=STEPS // 2)


@on_ranks(TWO)
def test_every_kind_of_input_is_explained():
    strategy = tfdist.distribute()
    for data, sentence in (
        (shuffled_batches(), "Rank 0 reads the generator once"),
        (Shuffled(), "Rank 0 reads the PyDataset once"),
        (as_dataset(shuffled_batches), "Rank 0 reads the dataset once"),
        (X, "Every rank iterates the arrays"),
    ):
        assert sentence in strategy.explain_input(data)
