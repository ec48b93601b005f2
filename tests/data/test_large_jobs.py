"""Ordinary pipelines cost a rank its share in large jobs, of which one process plays some ranks."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.data.record_files import bytes_read, id_of, shared_records, simulated, size_of
from tests.support.harness import Layout, on_ranks
from tfdist.data import per_shard
from tfdist.data.datasets.global_input import GlobalInput
from tfdist.data.sharding_plan import explain_plan
from tfdist.data.split.models import evaluates_any_batches
from tfdist.data.split.pipeline import split_pipeline
from tfdist.errors import ArgumentTypeError

Dataset = tf.data.Dataset
layers = keras.layers


@pytest.mark.slow
def test_the_readers_of_a_file_share_a_host():
    files = Dataset.range(64).shuffle(64)
    records = files.interleave(lambda file: Dataset.range(64 * file, 64 * (file + 1)), 4)
    batches = records.shuffle(200).batch(256)
    shares = [split_pipeline(batches, simulated(rank, 64)) for rank in range(8)]
    assert shares[0].readers_per_file == 8
    read = np.concatenate([shard for share in shares for shard in share.dataset])
    assert len(set(read // 64)) == 8
    assert len(set(read)) == len(read) == 8 * 64


def mix(batch):
    return 0.75 * batch + 0.25 * batch[::-1]


def floats(length):
    return Dataset.range(length).map(lambda number: tf.cast(number, tf.float32), 2)


@pytest.mark.versioned
@pytest.mark.every_stack(only=["True"])
@pytest.mark.parametrize("drops", [False, True])
def test_a_function_of_shards_gets_only_a_shard(drops):
    batches = floats(8192).batch(4096, drops).map(per_shard(mix), 2)
    np.testing.assert_array_equal(next(iter(batches)), mix(np.arange(4096.0)))
    world = simulated(1, 1024)
    _, by_default = next(iter(GlobalInput(batches, world).dataset))
    with_shard_input = next(iter(split_pipeline(batches, world).dataset))
    for shard in (by_default, with_shard_input):
        np.testing.assert_array_equal(shard, mix(np.arange(4.0, 8.0)))


def test_the_advice_fits_the_cause():
    def explain(batches, **options):
        return explain_plan(GlobalInput(batches, simulated(0, 2), **options).plan, 2)

    assert "tfdist.data.per_shard" in explain(floats(8).batch(4).map(mix))
    noisy = floats(8).map(lambda x: x + tf.random.uniform([]), 2).batch(4)
    assert "num_parallel_calls" not in explain(noisy, global_randomness=True)
    assert "tfdist.data.augment" in explain(noisy, global_randomness=True)


def test_a_function_of_shards_must_keep_its_samples():
    with pytest.raises(ArgumentTypeError, match=r"map\(per_shard\(function\)\)"):
        per_shard(floats(8))
    with pytest.raises(tf.errors.InvalidArgumentError, match="keep the number of samples"):
        list(floats(8).batch(4).map(per_shard(lambda batch: batch[1:])))


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(layers, "CutMix"), reason="needs Keras's MixUp and CutMix")
@on_ranks(Layout(2, 1, "mpi"))
def test_the_mixing_layers_of_keras_run_on_shards():
    for shard_input in (False, True):
        strategy = tfdist.HierarchicalStrategy(shard_input=shard_input)
        keras.utils.set_random_seed(0)
        for layer in (layers.MixUp(), layers.CutMix()):

            def mixed(images, labels, layer=layer):
                result = layer({"images": images, "labels": labels})
                return result["images"], result["labels"]

            samples = Dataset.range(9).map(lambda n: (tf.ones((4, 4, 3)), tf.one_hot(n, 9)))
            batches = samples.batch(8).map(per_shard(mixed))
            assert "its own" in strategy.explain_input(batches) or shard_input
            assert "makes its shard" in strategy.explain_input(batches) or not shard_input
            with strategy.scope():
                model = keras.Sequential([layers.Flatten(), layers.Dense(9, "softmax")])
                model.compile("sgd", "categorical_crossentropy")
            assert np.isfinite(model.fit(batches, shuffle=False, verbose=0).history["loss"])


def compiled(*body, loss="mse", **arguments):
    model = keras.Sequential([keras.Input((3,)), *body, layers.Dense(1)])
    model.compile("sgd", loss, **arguments)
    return model


class Centered(layers.Layer):
    def call(self, x):
        return x - tf.reduce_mean(x, 0)


@pytest.mark.every_stack
def test_which_models_evaluate_any_batches():
    metrics = ["accuracy", "mae", keras.metrics.AUC(), keras.metrics.TopKCategoricalAccuracy()]
    assert evaluates_any_batches(compiled(layers.BatchNormalization(), metrics=metrics))
    assert evaluates_any_batches(compiled(loss=keras.losses.SparseCategoricalCrossentropy()))
    for model in (
        compiled(Centered()),
        compiled(layers.Embedding(4, 2, mask_zero=True)),
        compiled(layers.Dense(2, activity_regularizer="l2")),
        compiled(loss=lambda y, prediction: tf.reduce_max(y - prediction)),
        compiled(loss=keras.losses.MeanSquaredError(reduction="sum")),
        compiled(loss=keras.losses.SparseCategoricalCrossentropy(ignore_class=0)),
        compiled(metrics=[lambda y, prediction: tf.reduce_max(prediction)]),
    ):
        assert not evaluates_any_batches(model)


@pytest.mark.slow
@on_ranks(Layout(4, 1, "tensorflow"))
def test_evaluate_splits_by_file_unless_the_result_depends_on_the_batches():
    strategy = tfdist.distribute(shard_input=True)
    paths = shared_records(strategy, *[13] * 15, 6, padding=50_000)
    x = np.sin(np.arange(201)[:, None] * [1, 2, 3]).astype("float32")
    records = Dataset.from_tensor_slices(paths).interleave(tf.data.TFRecordDataset, 16)

    def evaluate(model, records):
        samples = records.map(lambda record: (tf.gather(x, id_of(record)), [1.0]))
        batches = samples.batch(32)
        model.evaluate(batches, verbose=0)
        before = bytes_read()
        result = model.evaluate(batches, verbose=0)
        return result, (bytes_read() - before) / size_of(paths), batches

    model = compiled(layers.BatchNormalization(), metrics=["mae"])
    errors = model(x).numpy() - 1
    for source in (records, records.shuffle(10_000)):
        result, share, _ = evaluate(model, source)
        print("share", share)
        np.testing.assert_allclose(result, [np.mean(errors**2), np.mean(abs(errors))], rtol=1e-5)
        assert share <= 0.27

    model = compiled(Centered())
    result, share, batches = evaluate(model, records)
    errors = np.concatenate([model(inputs) - 1 for inputs, _ in batches])
    assert result == pytest.approx(np.mean(errors**2), rel=1e-5)
    assert share > 0.99
