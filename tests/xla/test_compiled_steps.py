"""Compiled steps give what one process gives without XLA, and their arithmetic is compiled."""

import os
import signal
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.xla.compiled_steps import on_two_hosts
from tests.support.xla.programs import (
    assert_compiled_and_equal,
    BATCH,
    dense,
    expected,
    LOSS,
    recording,
    train,
    X,
    Y,
)
from tfdist._compat.keras_version import KERAS_3
from tfdist._compat.variables import copies, unwrap


def weights_of(strategy, optimizer, jit_compile, width=8, callbacks=()):
    with strategy.scope():
        model = dense(width)
        rng = np.random.default_rng(0)
        model.set_weights([rng.normal(0, 0.1, weight.shape) for weight in model.get_weights()])
        model.compile(optimizer(), loss=LOSS, jit_compile=jit_compile)
    model.fit(
        X[:16],
        Y[:16],
        batch_size=BATCH,
        epochs=2,
        shuffle=False,
        verbose=0,
        callbacks=list(callbacks),
    )
    return np.concatenate([weight.ravel() for weight in model.get_weights()])


def assert_as_uncompiled(
    strategy, optimizer=lambda: keras.optimizers.SGD(0.1, 0.9), atol=1e-5, **kwargs
):
    with recording() as traces:
        compiled = weights_of(strategy, optimizer, True, **kwargs)
    assert traces.segments()
    assert "TanhGrad" not in traces.uncompiled()
    np.testing.assert_allclose(
        compiled, weights_of(strategy, optimizer, False, **kwargs), atol=atol
    )
    return traces


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"), Layout(1, 2))
def test_fit_evaluate_and_predict():
    strategy = tfdist.HierarchicalStrategy()
    assert_compiled_and_equal(strategy, "clipped Adam", evaluates=True)
    assert_compiled_and_equal(strategy, "loss scaling")


class NoisySGD(tfdist.optimizers.LARS):
    def update(self, gradient, variable, learning_rate):
        variable.assign_sub(learning_rate * (gradient + tf.random.normal(variable.shape, seed=1)))


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_devices_keep_equal_weights():
    strategy = tfdist.HierarchicalStrategy()
    # Its branch spans the devices, and takes slices.
    assert_compiled_and_equal(strategy, "scaled embedding")
    with strategy.scope():
        model = dense()
        model.compile(NoisySGD(0.1), loss=LOSS, jit_compile=True)
    model.fit(X[:BATCH], Y[:BATCH], verbose=0)
    for weight in model.weights:
        np.testing.assert_array_equal(*copies(unwrap(weight)))


@pytest.mark.slow
@on_ranks(Layout(2, 1, "horovod"), Layout(2, 2, "tensorflow"))
def test_custom_steps_branches_and_loops():
    strategy = tfdist.HierarchicalStrategy()
    for name in ("two optimizers", "accumulation", "embedding and loop"):
        assert_compiled_and_equal(strategy, name)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_buckets_overlap_with_the_backward_pass_between_hosts_only():
    def ends_of_backward(traces):
        """For each segment of the first trace, whether it has the gradients of the last layer and
        of the first.
        """
        types = [
            {node.op for node in function.node_def} for function in traces.segments(0).values()
        ]
        return [
            ("SparseSoftmaxCrossEntropyWithLogits" in op_type, "TanhGrad" in op_type)
            for op_type in types
            if "MatMul" in op_type
        ]

    one_host = assert_compiled_and_equal(tfdist.HierarchicalStrategy(fusion_bytes=2**15), "large")
    assert ends_of_backward(one_host) == [(True, True)]
    # Keras 2 reads batches inside the graph, so one trace takes any batch size.
    if KERAS_3:
        (update,) = (
            name
            for name, segment in one_host.segments(0).items()
            if "Sqrt" in {node.op for node in segment.node_def}
        )
        assert len(one_host) == 2
        assert update in one_host[1], "the short last batch compiles the update again"
    two_hosts = assert_compiled_and_equal(on_two_hosts(fusion_bytes=2**15), "large")
    assert ends_of_backward(two_hosts)[:2] == [(True, False), (False, True)]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_compression_and_sharding():
    # A rounding may fall the other way.
    assert_as_uncompiled(on_two_hosts(compression="int8"), width=2048, atol=1e-3)
    assert_as_uncompiled(tfdist.HierarchicalStrategy(shard_optimizer=True))
    sparse = assert_as_uncompiled(
        tfdist.HierarchicalStrategy(),
        lambda: tfdist.optimizers.DGC(0.1, sparsity=0.9, rampup=(), dense_below=1),
    )
    assert "TopKV2" not in {
        node.op for function in sparse.segments().values() for node in function.node_def
    }


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_methods_that_call_the_host():
    late = tfdist.sync.BoundedStaleness(1)
    assert_as_uncompiled(tfdist.HierarchicalStrategy(sync=late))
    assert_as_uncompiled(
        tfdist.HierarchicalStrategy(), lambda: tfdist.optimizers.KFAC(0.1), atol=1e-4
    )


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="elastic training needs Keras 3")
@on_ranks(Layout(2, 1, "tensorflow", lost=(1,)))
def test_a_lost_rank():
    wanted = expected("clipped Adam")
    strategy = tfdist.HierarchicalStrategy()
    begin = keras.callbacks.CallbackList.on_train_batch_begin

    def die_in_the_second_step(self, batch, logs=None):
        if batch == 1 and strategy.rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        begin(self, batch, logs)

    with strategy.scope(), recording() as traces:
        with mock.patch.object(
            keras.callbacks.CallbackList, "on_train_batch_begin", die_in_the_second_step
        ):
            actual = train("clipped Adam", True)
    assert strategy.size == 1
    assert "TanhGrad" not in traces.uncompiled()
    assert traces.segments()
    for one, other in zip(actual, wanted, strict=True):
        np.testing.assert_allclose(one, other, atol=1e-5)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_compiled_function_in_a_custom_loop():
    strategy = tfdist.HierarchicalStrategy()
    with strategy.scope():
        weight = tf.Variable(tf.ones([6, 6]))
        optimizer = keras.optimizers.SGD(0.1)

    @tf.function(jit_compile=True)
    def step(x):
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(tf.tanh(x @ weight)) / BATCH
        optimizer.apply_gradients([(tape.gradient(loss, weight), weight)])

    (batch,) = strategy.experimental_distribute_dataset(tf.data.Dataset.from_tensors(X[:BATCH]))
    with recording() as traces:
        strategy.run(step, (batch,))
    gradient = X[:BATCH].T @ (1 - np.tanh(X[:BATCH] @ np.ones((6, 6))) ** 2) / BATCH
    np.testing.assert_allclose(weight.numpy(), 1 - 0.1 * gradient, atol=1e-5)
    assert traces.segments()
    assert "MatMul" not in traces.uncompiled()
