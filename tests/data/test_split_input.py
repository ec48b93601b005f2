"""`shard_input=True`: each rank reads its share, and steps still get global batches."""

import functools
import importlib.util
import os
import time
from multiprocessing.process import BaseProcess
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.data.counting import (
    Batches,
    counting_model,
    features,
    fit,
    Interrupt,
    Interrupted,
    logged_lines,
    MAX_DRAW,
    numpy_features,
    parse,
    text_files,
)
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tfdist.errors import IncompatibleFeaturesError

Dataset = tf.data.Dataset
KERAS_3 = hasattr(keras, "ops")
TWO = Layout(2, 1, "mpi")
THREE = Layout(3, 1, "tensorflow")


def start():
    os.chdir(os.environ["TMPDIR"])
    return tfdist.distribute(shard_input=True)


def lines_of(*sizes):
    return tf.data.TextLineDataset(text_files(*sizes)).map(parse)


def recorded(ids, reads):
    def record(sample):
        reads.append(int(sample))
        return sample

    return ids.map(
        lambda sample: tf.ensure_shape(
            tf.numpy_function(record, [sample], tf.int64, stateful=False), []
        )
    )


def of_all_ranks(strategy, reads):
    return sorted(sum(strategy.all_gather_object(reads), []))


@pytest.mark.slow(except_for=["mpi-2x1"])
@pytest.mark.every_stack(only=["mpi-2x1"])
@on_ranks(TWO, Layout(3, 2, "tensorflow"), Layout(2, 1, "horovod"))
def test_each_sample_is_read_once_from_few_or_uneven_files():
    strategy = start()
    model = counting_model()
    for sizes in ((25,), (20, 0, 2, 1, 1, 1)):
        reads = []
        data = recorded(lines_of(*sizes), reads).cache().shuffle(9).map(features).batch(8)
        batches = fit(model, data, epochs=2)
        assert of_all_ranks(strategy, reads) == list(range(25))
        for epoch in range(2):
            assert batches.samples(epoch) == list(range(25))
            assert batches.sizes(epoch) == [8, 8, 8, 1]
        assert batches.of_epoch(0) != batches.of_epoch(1)


@pytest.mark.slow
@on_ranks(TWO)
def test_a_step_has_one_barrier():
    strategy = start()
    for steps in (1, 2):
        counts = []
        monitor = strategy._coordinator.monitor
        count = keras.callbacks.LambdaCallback(
            on_train_batch_end=lambda batch, logs, counts=counts, monitor=monitor: counts.append(
                monitor.num_barriers
            )
        )
        model = counting_model(steps_per_execution=steps)
        batches = fit(model, lines_of(24, 24).map(features).batch(4), [count], steps_per_epoch=12)
        assert batches.samples(0) == list(range(48))
        assert set(np.diff(counts)) == {steps}


@pytest.mark.slow
@on_ranks(TWO)
def test_the_ends_of_passes():
    start()
    model = counting_model()
    lines = logged_lines()
    samples = lines_of(17, 3).map(features)

    endless = fit(model, samples.shuffle(3).repeat().batch(8), steps_per_epoch=5, epochs=2)
    assert endless.samples(0) == endless.samples(1) == sorted(2 * list(range(20)))
    dropped = fit(model, samples.batch(8, drop_remainder=True))
    assert dropped.sizes(0) == [8, 8]
    assert len(set(dropped.samples(0))) == 16
    assert fit(model, samples.batch(4).skip(1).take(3)).samples(0) == list(range(4, 16))

    repeated = fit(model, Dataset.range(10).shuffle(3).map(features).batch(4).repeat(3))
    assert sorted(repeated.sizes(0)) == [2] * 3 + [4] * 6

    once = fit(model, Dataset.range(8).map(features).batch(4).repeat(1))
    assert once.of_epoch(0) == [[0, 1, 2, 3], [4, 5, 6, 7]]

    ramp = tfdist.callbacks.BatchSizeRamp({1: 2})
    shuffled = Dataset.range(20).shuffle(3).map(features)
    ramped = fit(model, tfdist.data.rampable(shuffled, 4), [ramp], epochs=2)
    assert (ramped.sizes(0), ramped.sizes(1)) == ([4] * 5, [8, 8, 4])
    assert ramped.samples(1) == list(range(20))
    assert not [line for line in lines if "Despite" in line]
    with pytest.raises(Exception, match="shorter than it declares"):
        fit(model, samples.apply(tf.data.experimental.assert_cardinality(40)).batch(4))


class Centered(keras.layers.Layer):
    """Depends on the whole batch, and on the position of a sample in it."""

    def call(self, x):
        positions = tf.cast(tf.range(tf.shape(x)[0]), x.dtype)
        return x - tf.reduce_mean(x, 0) + 0.1 * positions[:, None]


def tokens(sample):
    return tf.range(sample % 5 + 1) + 1, tf.cast([sample], tf.float32) / 9


def text_results():
    """Without a shuffle, sources with an index give the batches of one process."""
    keras.utils.set_random_seed(1)
    pooled = [keras.layers.Embedding(8, 3, mask_zero=True), keras.layers.GlobalAveragePooling1D()]
    head = keras.layers.Dense(1)
    mixing = keras.Sequential([keras.Input((None,), dtype="int64"), *pooled, Centered(), head])
    mixing.compile("adam", "mse")
    samples = Dataset.range(27).map(tokens)
    mixing.fit(samples.padded_batch(6), shuffle=False, verbose=0)
    mixing.fit(samples.padded_batch(6).map(lambda x, y: (x, y[::-1])), shuffle=False, verbose=0)

    plain = keras.Sequential([keras.Input((None,), dtype="int64"), *pooled, head])
    plain.compile("adam", "mse")
    kept = samples.filter(lambda x, y: tf.size(x) != 2)
    buckets = kept.bucket_by_sequence_length(lambda x, y: tf.size(x), [4], [6, 4])
    losses = [plain.evaluate(data, verbose=0) for data in (buckets, kept.padded_batch(7))]
    return [*mixing.get_weights()[:2], losses, plain.predict(buckets, verbose=0)]


@pytest.mark.slow
@on_ranks(TWO)
def test_text_gives_the_results_of_one_process():
    start()
    lines = logged_lines()
    for ours, expected in zip(
        text_results(), plain_reference("split text", text_results), strict=True
    ):
        np.testing.assert_allclose(ours, expected, rtol=1e-4, atol=1e-6)
    assert not [line for line in lines if "Despite" in line]


class Photos(keras.utils.Sequence):
    """Augments and shuffles with one generator."""

    def __init__(self, generator, **workers):
        super().__init__(**workers)
        self.generator = generator
        self.order = np.arange(45)
        self.reads = set()

    def __len__(self):
        return 8

    def __getitem__(self, index):
        self.reads.add(index)
        samples = self.order[6 * index : 6 * index + 6]
        return numpy_features(samples, self.generator.choice(MAX_DRAW, len(samples)))

    def on_epoch_end(self):
        self.generator.shuffle(self.order)


def fit_with_restart(strategy, model, create_data, **arguments):
    folder = strategy.broadcast_object(os.path.abspath(f"checkpoints{time.time_ns()}"))
    before = Batches()

    def train(*callbacks):
        keras.utils.set_random_seed(1)
        resume = tfdist.callbacks.CheckpointAndResume(folder, every_steps=1, background=False)
        return fit(model, create_data(), [resume, *callbacks], epochs=3, **arguments)

    with pytest.raises(Interrupted):
        train(before, Interrupt(12))
    after = train()
    assert min(after.seen) >= (1, 3)
    before.seen |= after.seen
    return before


@pytest.mark.slow
@on_ranks(THREE)
def test_a_py_dataset_is_split_by_its_batches():
    strategy = start()
    model = counting_model()
    workers = {"workers": 2} if KERAS_3 else {}
    for photos in (Photos(np.random), Photos(np.random.default_rng(), **workers)):
        batches = fit(model, photos, epochs=2, shuffle=True)
        assert photos.reads == {0, 1, 7, *range(strategy.rank, 8, 3)}  # three are inspected
        batches.assert_independent_draws()
        for epoch in range(2):
            assert batches.samples(epoch) == list(range(45))
            assert sorted(batches.sizes(epoch)) == [3] + [6] * 7

    resumed = fit_with_restart(strategy, model, lambda: Photos(np.random), shuffle=KERAS_3)
    assert resumed.samples(1) == resumed.samples(2) == list(range(45))

    # The user's layer may rely on which samples share a batch.
    whole = fit(counting_model(keras.layers.Lambda(lambda x: x)), Unshuffled(np.random))
    assert whole.of_epoch(0) == [list(range(45))[start : start + 6] for start in range(0, 45, 6)]

    for photos in (ShuffledWhenRead(np.random), PermutedFirst(np.random), WithCursor(np.random)):
        assert fit(model, photos, epochs=2).samples(1) == list(range(45))

    with pytest.raises(Exception, match="All ranks must read the same samples"):
        fit(model, ShuffledApart(np.random), epochs=2)


class Unshuffled(Photos):
    def on_epoch_end(self):
        pass


class ShuffledWhenRead(Unshuffled):
    def __getitem__(self, index):
        batch = super().__getitem__(index)
        if index == len(self) - 1:
            np.random.shuffle(self.order)
        return batch


class PermutedFirst(Unshuffled):
    def __getitem__(self, index):
        if index == 0:
            self.order = np.random.permutation(45)
        return super().__getitem__(index)


class WithCursor(Unshuffled):
    cursor = 0

    def __getitem__(self, index):
        self.cursor += 1
        return super().__getitem__(self.cursor % len(self))


class ShuffledApart(Photos):
    def on_epoch_end(self):
        np.random.default_rng().shuffle(self.order)


class Samples:
    def __init__(self):
        self.reads = []

    def __len__(self):
        return 45

    def __getitem__(self, index):
        import torch

        self.reads.append(index)
        return numpy_features(index, int(torch.randint(MAX_DRAW, ())))


@pytest.mark.slow
@pytest.mark.skipif(
    not KERAS_3 or not importlib.util.find_spec("torch"), reason="needs torch and Keras 3"
)
@on_ranks(TWO)
def test_a_torch_loader_is_split_by_its_sampler():
    from torch.utils import data

    strategy = start()
    model = counting_model()
    for options in (
        {},
        {"num_workers": 1},
        {"collate_fn": lambda rows: data.default_collate(rows)},
    ):
        samples = Samples()
        forget = keras.callbacks.LambdaCallback(
            on_epoch_begin=lambda *_, own=samples: own.reads.clear()
        )
        create = functools.partial(data.DataLoader, samples, 6, shuffle=True, **options)
        with mock.patch.object(
            BaseProcess, "start", autospec=True, side_effect=BaseProcess.start
        ) as starts:
            fit(model, create(), [forget], epochs=2)
        assert 1 not in [call.args[0].exitcode for call in starts.call_args_list]
        if "num_workers" not in options:
            assert of_all_ranks(strategy, samples.reads) == list(range(45))

        batches = fit_with_restart(strategy, model, create)
        batches.assert_independent_draws()
        for epoch in range(3):
            assert batches.samples(epoch) == list(range(45))
            assert batches.sizes(epoch) == [6] * 7 + [3]


@pytest.mark.slow
@on_ranks(TWO)
def test_what_cannot_be_split_falls_back_with_one_notice():
    strategy = start()
    lines = logged_lines()
    model = counting_model()
    generated = Dataset.from_generator(
        lambda: range(8), output_signature=tf.TensorSpec([], tf.int64)
    )
    for _ in range(2):
        assert fit(model, generated.map(features).batch(4)).of_epoch(0) == [
            [0, 1, 2, 3],
            [4, 5, 6, 7],
        ]
    assert sum("Despite `shard_input`" in line for line in lines) == strategy.is_chief
    assert "generator" in strategy.explain_input(generated.batch(4))

    files = text_files(4, 4)[:: 1 if strategy.is_chief else -1]
    with pytest.raises(Exception, match="the files are listed in a different order"):
        fit(model, tf.data.TextLineDataset(files).map(parse).map(features).batch(4))


@pytest.mark.slow
@on_ranks(TWO)
def test_python_draws_for_each_sample_after_a_fallback():
    strategy = start()
    keras.utils.set_random_seed(1)

    def augment(sample):
        draw = tf.numpy_function(
            lambda _: np.int64(np.random.randint(MAX_DRAW)), [sample], tf.int64, stateful=False
        )
        return features(sample, tf.ensure_shape(draw, []))

    data = Dataset.range(24).ignore_errors().map(augment).batch(4)
    assert "Despite" in strategy.explain_input(data)
    fit(counting_model(), data).assert_independent_draws()

    # Because of this cache every rank runs the generator, so Python's generators must stay equal.
    generated = Dataset.from_generator(
        lambda: range(24), output_signature=tf.TensorSpec([], tf.int64)
    )
    data = generated.shuffle(24).cache().map(augment).batch(4)
    fit(counting_model(), data).assert_independent_draws()


class Slow(Photos):
    def __getitem__(self, index):
        time.sleep(0.3)
        return super().__getitem__(index)


@pytest.mark.slow
@on_ranks(TWO)
def test_waiting_for_repeated_input_is_reported_once():
    strategy = tfdist.distribute()
    lines = logged_lines()
    model = counting_model()
    with mock.patch("tfdist.data.input_wait.WINDOW_S", 0.5):
        fit(model, Slow(np.random), epochs=2)
    assert (
        sum("% of its time" in line and "shard_input=True" in line for line in lines)
        == strategy.is_chief
    )


def test_local_steps_are_refused():
    with refused(IncompatibleFeaturesError, input_sharding=True):
        tfdist.HierarchicalStrategy(shard_input=True, sync=tfdist.sync.LocalSGD(every_steps=2))
