"""A resumed run and a joining worker read the data in the order of an uninterrupted run."""

import os
import pathlib
import time
from unittest import mock

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.support.callbacks.checkpoint_and_resume import Stop
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference, tfdist_reference
from tfdist.callbacks import CheckpointAndResume
from tfdist.callbacks._parts.shuffle_state import ShuffleState
from tfdist.cluster.launch import JOINING
from tfdist.data.analysis.chain import without_read_ahead
from tfdist.data.randomness.iteration_count import first_unshuffled
from tfdist.errors import CheckpointError


def shuffled(seed=1, count=12):
    values = tf.range(float(count))[:, None] / count
    return (
        tf.data.Dataset.from_tensor_slices((values, values**2))
        .shuffle(12, seed=seed)
        .map(lambda x, y: (2 * x, y))
    )


def add_noise(x, y, seed):
    return x + tf.random.stateless_uniform([1], seed, maxval=0.1), y


def split(samples):
    return samples.skip(4).cache(), samples.take(4).cache()


DATA = {
    "validation shuffled twice": lambda: (shuffled(), shuffled(2).shuffle(12, seed=3).take(4)),
    "cached": lambda: (shuffled().cache(), shuffled(2).take(4).cache()),
    "cached, augmented": lambda: (
        shuffled().cache().apply(tfdist.data.augment(add_noise, seed=3)),
        shuffled(2),
    ),
    "endless, taken": lambda: (shuffled().repeat().take(30).map(lambda x, y: (x, -y)), shuffled(2)),
    "concatenated": lambda: (
        shuffled().concatenate(shuffled(2)),
        shuffled(3).concatenate(tf.data.Dataset.from_tensors(([1.0], [1.0]))).take(4),
    ),
    "one shuffle for both": lambda: split(shuffled()),
    "repeated, unknown length": lambda: (
        shuffled().repeat(2),
        shuffled(2).filter(lambda x, y: x[0] > 0).take(4),
    ),
}


def train(name, *callbacks):
    """The last validation loss and the weight, which depend on the order."""
    model = keras.Sequential(
        [keras.Input((1,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="ones")]
    )
    model.compile(keras.optimizers.SGD(0.2), "mse")
    data, validation = (dataset.batch(2) for dataset in DATA[name]())
    history = model.fit(
        data,
        validation_data=validation,
        epochs=4,
        shuffle=False,
        verbose=0,
        callbacks=list(callbacks),
    )
    return history.history["val_loss"][-1], model.get_weights()[0].item()


@pytest.mark.slow
@pytest.mark.parametrize("name", DATA)
def test_resuming_within_an_epoch(name, tmp_path):
    with (
        tfdist.HierarchicalStrategy().scope(),
        mock.patch.object(ShuffleState, "_warn", side_effect=AssertionError),
    ):
        with pytest.raises(InterruptedError):
            train(name, CheckpointAndResume(tmp_path, every_steps=2), Stop(2, 3))
        assert train(name, CheckpointAndResume(tmp_path)) == train(name)


def train_sharing(case, *callbacks, transform=lambda samples: samples):
    """A callback or validation reshuffles the training data."""
    model = keras.Sequential(
        [keras.Input((1,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="ones")]
    )
    model.compile(keras.optimizers.SGD(0.2), "mse")
    # Keras 2 makes only one pass.
    samples = shuffled(count=12 if keras.__version__ >= "3" else 24)
    arguments = {}
    hooks = {}
    data = transform(samples).batch(2)
    if "callback" in case:
        hooks = dict.fromkeys(
            ("on_train_begin", "on_epoch_begin", "on_train_batch_end"),
            lambda *_, **__: next(iter(data)),
        )
        hooks["on_epoch_end"] = lambda *_: model.evaluate(data, verbose=0)
    if "steps" in case:
        arguments = {"steps_per_epoch": 2, "validation_data": samples.take(4).batch(2)}
    callbacks = [*callbacks, keras.callbacks.LambdaCallback(**hooks)]
    history = model.fit(
        data, epochs=6, shuffle=False, verbose=0, callbacks=callbacks, **arguments
    ).history
    return history.get("val_loss", [0])[-1], model.get_weights()[0].item()


def check_sharing(case, folder):
    with tfdist.HierarchicalStrategy().scope():
        for stop in (Stop(2, 0), Stop(4, 1)):
            with pytest.raises(InterruptedError):
                train_sharing(case, CheckpointAndResume(folder, every_steps=1), stop)
        assert train_sharing(case, CheckpointAndResume(folder)) == train_sharing(case)


@pytest.mark.slow
@pytest.mark.parametrize("case", ["callback", "callback, steps"])
def test_resuming_data_that_others_reshuffle(case, tmp_path, caplog):
    check_sharing(case, tmp_path)
    assert "shuffle order" not in caplog.text


@pytest.mark.slow
def test_an_order_that_depends_on_how_far_others_read_is_reported(tmp_path, caplog):
    with tfdist.HierarchicalStrategy().scope():
        for stop in (Stop(1, 0), Stop(1, 0)):
            with pytest.raises(InterruptedError):
                train_sharing(
                    "callback",
                    CheckpointAndResume(tmp_path),
                    stop,
                    transform=lambda data: data.shuffle(4, seed=2),
                )
    (warning,) = (message for message in caplog.messages if "shuffle order" in message)
    assert "callback" in warning


@pytest.mark.skipif(keras.__version__ < "3", reason="Keras 2 counts no batches between epochs")
def test_a_pass_whose_order_depends_on_how_far_others_read_is_refused(tmp_path, caplog):
    def start(*others, **options):
        checkpoint = CheckpointAndResume(tmp_path, **options)
        train_sharing("steps_per_epoch", checkpoint, *others, transform=lambda data: data.repeat())

    with tfdist.HierarchicalStrategy().scope():
        with pytest.raises(InterruptedError):
            start(Stop(1, 0))
        with refused(CheckpointError, epoch=1, batches_read=2):
            start()
        (warning,) = (message for message in caplog.messages if "shuffle order" in message)
        assert "steps_per_epoch" in warning
        start(allow_changes=True)
        start()  # a finished run reads nothing


def test_a_run_that_stopped_early_replays_only_its_epochs(tmp_path):
    def next_order():
        data = shuffled().batch(12)
        with tfdist.HierarchicalStrategy().scope():
            model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
            model.compile(keras.optimizers.SGD(0.0), "mse")
        callbacks = [keras.callbacks.EarlyStopping(min_delta=1.0), CheckpointAndResume(tmp_path)]
        model.fit(
            shuffled().batch(12),
            validation_data=data,
            epochs=50,
            shuffle=False,
            verbose=0,
            callbacks=callbacks,
        )
        return next(iter(data))[0].numpy().tolist()

    assert next_order() == next_order()


def test_looking_at_a_batch_fills_no_cache():
    seen, unseen = (tf.data.Dataset.range(8).shuffle(8, seed=1).cache().batch(9) for _ in range(2))
    first_unshuffled(seen)
    assert next(iter(seen)).numpy().tolist() == next(iter(unseen)).numpy().tolist()


def test_the_order_does_not_depend_on_prefetching():
    plain, other = (tf.data.Dataset.range(8).shuffle(8, seed=1).repeat(2) for _ in range(2))
    other = without_read_ahead(other)
    for _ in range(2):
        assert list(plain.as_numpy_iterator()) == list(other.as_numpy_iterator())


def check_join(name):
    reference = tfdist_reference if "augmented" in name else plain_reference
    expected = reference(f"join {name}", lambda: train(name))
    strategy = tfdist.distribute()
    may_join = pathlib.Path("join")
    while JOINING in os.environ and not may_join.exists():
        time.sleep(0.05)

    def wait(epoch, logs):
        while epoch == 2 and strategy.size == 1 and not strategy._coordinator.has_join_requests:
            may_join.touch()
            time.sleep(0.05)
            strategy._coordinator.barrier("wait for a worker")

    assert train(name, keras.callbacks.LambdaCallback(on_epoch_begin=wait)) == pytest.approx(
        expected, abs=1e-6
    )
    assert strategy.size == 2


needs_keras_3 = pytest.mark.skipif(keras.__version__ < "3", reason="elastic training needs Keras 3")


@pytest.mark.slow
@needs_keras_3
@on_ranks(Layout(1, 1, "tensorflow", most=2))
def test_joining_with_a_shuffle_before_a_cache():
    check_join("cached")


@pytest.mark.slow
@needs_keras_3
@on_ranks(Layout(1, 1, "tensorflow", most=2))
def test_joining_with_validation_data_that_is_shuffled_twice():
    check_join("validation shuffled twice")


@pytest.mark.slow
@needs_keras_3
@on_ranks(Layout(1, 1, "tensorflow", most=2))
def test_joining_with_a_shuffle_before_a_repeat():
    check_join("repeated, unknown length")


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_resuming_on_two_ranks():
    for name in DATA:
        test_resuming_within_an_epoch(name, name)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_resuming_data_that_others_reshuffle_on_two_ranks():
    for case in ("callback", "steps"):
        check_sharing(case, case)
