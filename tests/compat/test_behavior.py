"""Training scripts that were right on 1.0.0 work unchanged, or with one documented argument."""

import signal
import time
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.pipeline_model import assert_close, chain, compiled, fit, fit_plain
from tests.support.references import plain_reference
from tests.support.training import dense, some_data
from tfdist._compat.keras_version import KERAS_3
from tfdist.callbacks import CheckpointAndResume
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.pipeline import PipelineModel
from tfdist.plans import shards
from tfdist.state import checkpoint_writer
from tfdist.state.placement import is_sharded
from tfdist.xla.placement import PlacedGraph

TWO_STAGES = ["CPU:0"] * 2


class PythonScale(keras.layers.Layer):
    """Has an operation without an XLA kernel."""

    def call(self, x):
        return x * tf.reshape(tf.numpy_function(lambda: np.float32(0.5), [], tf.float32), [])


class ComputedShape(keras.layers.Layer):
    """Has a shape that depends on its input's values."""

    def call(self, x):
        length = tf.cast(tf.abs(x[0, 0]), tf.int32) + 1
        return x * tf.reduce_max(tf.ones([length, 2]))


def around(layer):
    return keras.Sequential([keras.Input((6,)), dense(3, 1), layer, dense(1, 2)])


def results(model, **options):
    data = some_data(8)
    history = fit(compiled(model, **options), data)
    return [history["loss"], model.predict(data[0], verbose=0), *model.get_weights()]


def uncompiled(layer):
    return plain_reference(("uncompiled", layer.__name__), lambda: results(around(layer())))


@pytest.mark.slow
@pytest.mark.parametrize("layer", [PythonScale, ComputedShape])
def test_a_pipeline_accepts_jit_compile(layer):
    # `ComputedShape` reads the first sample of its batch, so that must not be split.
    microbatches = 1 if layer is ComputedShape else 2
    model = PipelineModel(around(layer()), TWO_STAGES, "gpipe", microbatches, [2, 1])
    assert_close(results(model, jit_compile=True), uncompiled(layer))


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="1.0.0 refused jit_compile=True on Keras 2")
@on_ranks(Layout(2, 1, "mpi"))
def test_several_replicas_accept_jit_compile():
    strategy = tfdist.HierarchicalStrategy(loss_reduction="mean")
    for layer in (PythonScale, ComputedShape):
        with strategy.scope():
            actual = results(around(layer()), jit_compile=True)
        assert_close(actual, uncompiled(layer))

    # `predict` also recovers from a failure that only the compiler finds.
    with strategy.scope():
        model = compiled(around(ComputedShape()), jit_compile=True)
    x, _ = some_data(8)
    with mock.patch.object(PlacedGraph, "computed_shapes", return_value=[]):
        assert_close(model.predict(x, verbose=0), model(x))


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_an_asynchronous_pipeline_trains_on_fewer_samples_than_ranks():
    # The user's layer keeps a dummy sample out of the empty shard.
    def build():
        layers = [keras.layers.Reshape((3, 2)), dense(2, 1), keras.layers.BatchNormalization()]
        head = [PythonScale(), keras.layers.Flatten(), dense(1, 2)]
        return keras.Sequential([keras.Input((6,)), *layers, *head])

    def train(model):
        history = fit(compiled(model), some_data(1))
        assert all(np.isfinite(weight).all() for weight in model.get_weights())
        return [history["loss"], *(weight.numpy() for weight in model.trainable_weights)]

    expected = plain_reference("one normalized sample", lambda: train(build()))
    with tfdist.HierarchicalStrategy(pipelined=True, sync_batch_norm=False).scope():
        actual = train(PipelineModel(build(), TWO_STAGES, "stash", balance=[1, 5]))
    assert_close(actual, expected)


@pytest.mark.essential
def test_checkpoints_can_block_and_leave_signals_to_the_script(tmp_path, monkeypatch):
    model = compiled(chain(1))
    committed = []
    write_archive = checkpoint_writer.write_archive

    def write_slowly(*args, **kwargs):
        time.sleep(0.2)
        return write_archive(*args, **kwargs)

    def begin_epoch(epoch, logs):
        committed.append(len(list(tmp_path.glob("*.tfdist"))))
        if epoch == 1:
            signal.raise_signal(signal.SIGUSR1)

    monkeypatch.setattr(checkpoint_writer, "write_archive", write_slowly)
    callbacks = [
        CheckpointAndResume(tmp_path, background=False, handle_signals=False),
        keras.callbacks.LambdaCallback(on_epoch_begin=begin_epoch),
    ]
    previous = signal.signal(signal.SIGUSR1, lambda *_: setattr(model, "stop_training", True))
    try:
        fit(model, some_data(8), epochs=5, callbacks=callbacks)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert committed == [0, 1]


def check_long_callbacks(**options):
    strategy = tfdist.HierarchicalStrategy(**options)
    data = some_data(8)
    with strategy.scope():
        model = compiled(chain(1))
    fit(model, data, epochs=1)  # tracing takes longer than the time-out below

    def work(epoch, logs):
        if epoch == strategy.rank:
            time.sleep(7)

    strategy._coordinator.monitor.timeout_s = 2.0
    fit(model, data, epochs=3, callbacks=[keras.callbacks.LambdaCallback(on_epoch_end=work)])
    assert strategy.size == 2
    return model


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_long_callback_does_not_end_the_job():
    check_long_callbacks()


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="elastic training needs Keras 3")
@on_ranks(Layout(2, 1, "tensorflow"))
def test_a_long_callback_does_not_evict_its_rank():
    model = check_long_callbacks(elastic=True)
    plain = fit_plain("long callbacks", lambda: compiled(chain(1)), some_data(8), epochs=4)
    assert_close(model.get_weights(), plain.get_weights())


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_embedding_tables_can_stay_replicated():
    for shard_embeddings in (False, True):
        strategy = tfdist.HierarchicalStrategy(
            shard_optimizer=True, shard_embeddings=shard_embeddings
        )
        with strategy.scope(), mock.patch.object(shards, "MIN_TABLE_BYTES", 0):
            table = keras.layers.Embedding(4096, 8)
            keras.Sequential([keras.Input((2,), dtype="int32"), table])
        assert is_sharded(table.embeddings) == shard_embeddings
    with refused(InvalidArgumentError, shard_embeddings=False):
        tfdist.HierarchicalStrategy(shard_weights=True, shard_embeddings=False)


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 has no second package")
@on_ranks(Layout(1, 1))
def test_one_replica_trains_with_both_keras_packages():
    def train():
        import tf_keras

        layer = tf_keras.layers.Dense(1, kernel_initializer="ones", input_shape=(6,))
        model = compiled(tf_keras.Sequential([layer]), "sgd")
        return [fit(model, some_data(7))["loss"], *model.get_weights()]

    with tfdist.HierarchicalStrategy().scope():
        fit(compiled(chain(1)), some_data(7))
        actual = train()
    assert_close(actual, plain_reference("second Keras package", train))


def test_a_pipeline_accepts_preprocessed_data():
    x, _ = some_data(4)

    def as_task(model):
        vars(model).update(preprocessor=object(), preprocess_samples=mock.Mock())
        return model

    task = as_task(chain(2))
    model = PipelineModel(task, TWO_STAGES, balance=[1, 1], preprocess=False)
    assert_close(model.predict(x, verbose=0), task(x))

    inputs = {"features": keras.Input((6,), name="features")}
    task = as_task(keras.Model(inputs, dense(1, 1)(inputs["features"])))
    model = PipelineModel(task, 1, balance=[1])
    batches = (({"features": batch},) for batch in np.split(x, 2))
    assert_close(model.predict(batches, steps=2, verbose=0), task({"features": x}))
    with refused(UnsupportedError, x="generator"):
        model.predict(batch for batch in [x])
