"""Sharded input, executions of several steps, pipelines, compression and DGC, while a worker joins
and a rank is killed.
"""

import logging
import os
import time
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.elastic.features import (
    assert_close,
    BATCH,
    Churn,
    distribute,
    EPOCHS,
    fit,
    JOB,
    Rows,
    STEPS,
    train_on_rows,
    WIDTH,
    X,
    Y,
)
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tests.support.references import plain_reference
from tfdist.compression import PowerSGD
from tfdist.elastic.replay import ReplayableStep
from tfdist.optimizers import DGC
from tfdist.pipeline import PipelineModel
from tfdist.sync import LocalSGD


def create_model():
    keras.utils.set_random_seed(0)
    return keras.Sequential(
        [keras.Input((WIDTH,)), keras.layers.Dense(WIDTH, "tanh"), keras.layers.Dense(WIDTH)]
    )


def train_on_dataset(decoded, callbacks=()):
    def decode(index):
        pair = tf.numpy_function(
            lambda i: decoded.append(i) or (X[i], Y[i]), [index], [tf.float32] * 2, stateful=False
        )
        return tuple(tf.ensure_shape(tensor, [WIDTH]) for tensor in pair)

    model = create_model()
    model.compile(keras.optimizers.SGD(0.5, momentum=0.9), "mse", steps_per_execution=2)
    data = (
        tf.data.Dataset.range(len(X))
        .shuffle(50, seed=1)
        .map(decode, 2)
        .shuffle(50, seed=2)
        .batch(BATCH)
        .prefetch(1)
    )
    validation = (
        tf.data.Dataset.from_tensor_slices((X, Y))
        .map(lambda x, y: (2 * x, y))
        .shuffle(50, seed=3)
        .take(9)
        .batch(8)
    )
    clear = keras.callbacks.LambdaCallback(on_epoch_begin=lambda *_: decoded.clear())
    return [
        *fit(model, data, validation_data=validation, callbacks=[clear, *callbacks]),
        model.predict(validation, verbose=0),
    ]


@pytest.mark.slow
@on_ranks(JOB)
def test_ranks_decode_their_own_samples_and_repeat_whole_executions():
    expected = plain_reference("elastic sharded input", lambda: train_on_dataset([]))
    runner = distribute().extended.runner
    decoded = []
    with mock.patch.object(runner, "run", wraps=runner.run) as traced:
        assert_close(train_on_dataset(decoded, [Churn()]), expected)
    assert len(decoded) == len(X) // 2
    assert [call.args[0].__name__ for call in traced.call_args_list].count("train_step") == 1


def train_on_arrays(model, callbacks=(), jit=False):
    optimizer = keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(0.5, momentum=0.9))
    model.compile(optimizer, "mse", steps_per_execution=2, jit_compile=jit)
    return fit(model, X[: 4 * BATCH], Y[: 4 * BATCH], batch_size=BATCH, callbacks=list(callbacks))


@pytest.mark.slow
@on_ranks(JOB._replace(devices=2))
def test_pipelines_within_processes_match_the_plain_model():
    expected = plain_reference("elastic pipeline", lambda: train_on_arrays(create_model()))
    distribute(pipelined=True)
    assert_close(
        train_on_arrays(PipelineModel(create_model(), 2, "gpipe"), [Churn()], jit=True), expected
    )


def check_partial_reads(compression, atol, jit=False, **options):
    expected = plain_reference("elastic rows", lambda: train_on_rows(Rows()))
    rows = Rows()
    strategy = distribute(compression=compression, **options)
    actual = train_on_rows(rows, [Churn()], jit)
    assert_close(actual, expected, atol)
    assert np.abs(actual[2] - expected[2]).max() > atol / 100, "nothing was compressed"
    assert max(rows.sizes) == len(
        range(strategy.extended.group.world.first_replica, BATCH, strategy.num_replicas_in_sync)
    )


@pytest.mark.slow
@on_ranks(JOB._replace(devices=2))
def test_fp16_with_partial_reads_sparse_gradients_and_xla():
    check_partial_reads("fp16", 1e-4, jit=True)


@pytest.mark.slow
@on_ranks(JOB)
def test_bf16_under_horovod():
    pytest.importorskip("horovod")
    check_partial_reads("bf16", 1e-3, communicator="horovod")


def linear_model(optimizer, jit=False):
    """Its gradients do not depend on its weights."""
    model = keras.Sequential(
        [
            keras.Input((WIDTH,)),
            keras.layers.Dense(WIDTH, use_bias=False, kernel_initializer="zeros"),
        ]
    )
    model.compile(
        optimizer,
        lambda y, output: keras.ops.sum(y * output, -1),
        steps_per_execution=2,
        jit_compile=jit,
    )
    return model


def gradient(step):
    x = X[step * BATCH :][:BATCH]
    y = Y[step * BATCH :][:BATCH]
    return x.T @ y / len(x)


def residual_of(model):
    variables = model.distribute_strategy.extended.runner.compression_state.of_model(
        model
    ).variables
    state = {
        name.rpartition("/")[2]: variable.value.numpy() for name, variable in variables.items()
    }
    if "matrix" in state:
        return state["matrix"] - state["basis"] @ state["sent"].T
    flat = state["bucket"] if state else model.optimizer.slot("residual", model.weights[0]).numpy()
    return flat.reshape(WIDTH, WIDTH)


def check_conservation(strategy, optimizer, jit=False):
    """All gradients are applied once, but for the residuals that ranks still have, or had when they
    were lost or fell behind.
    """
    model = linear_model(optimizer, jit)
    churn = Churn()
    step = ReplayableStep._step

    def step_and_record(*arguments, **keywords):
        logs = step(*arguments, **keywords)
        if this_rank() == 1:
            np.save("lost.npy", residual_of(model))
        if (this_rank(), churn.epoch) == (0, 3) and not os.path.exists("behind.npy"):
            np.save("behind.npy", residual_of(model))
            time.sleep(0.5)  # the others commit
            strategy.extended.runner.recovery.members.mesh.mark_broken()
            raise ConnectionError("The last message of the step is missing.")
        return logs

    ReplayableStep._step = step_and_record
    with mock.patch.object(logging.getLogger("tfdist.elastic.residuals"), "warning") as warning:
        weights, _ = fit(
            model,
            X,
            Y,
            batch_size=BATCH,
            callbacks=[churn, tfdist.callbacks.CheckpointAndResume("checkpoints")],
        )
    assert [call.args[1] for call in warning.call_args_list] == (
        ["1", 0] if strategy.is_chief else []
    )
    gather = strategy.extended.group.all_gather_stacked
    assert (gather(weights) == weights).all()
    residuals = [*gather(residual_of(model)), np.load("lost.npy"), np.load("behind.npy")]
    assert all(np.abs(residual).max() > 1e-3 for residual in residuals)
    np.testing.assert_allclose(
        sum(residuals) - weights, EPOCHS * sum(map(gradient, range(STEPS))), atol=1e-4
    )


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(1,), most=4))
def test_int8_keeps_its_residuals_between_even_and_uneven_hosts():
    check_conservation(
        distribute(most=4, per_host=2, compression="int8"), keras.optimizers.SGD(1.0), jit=True
    )


@pytest.mark.slow
@on_ranks(JOB)
def test_power_sgd_keeps_its_residuals_and_shares_its_directions():
    check_conservation(distribute(compression=PowerSGD(2, start_step=1)), keras.optimizers.SGD(1.0))


@pytest.mark.slow
@on_ranks(JOB._replace(devices=2))
def test_dgc_keeps_its_residuals():
    check_conservation(
        distribute(), DGC(1.0, momentum=0.0, sparsity=0.9, rampup=(), dense_below=0), jit=True
    )


@pytest.mark.slow
@on_ranks(JOB)
def test_local_steps_are_compressed_once_a_second_host_joins():
    strategy = distribute(per_host=2, compression="int8", sync=LocalSGD(2))
    model = linear_model(keras.optimizers.SGD(1.0))
    # So that lost local steps change nothing.
    x, y = (np.repeat(array[:1], len(X), 0) for array in (X, Y))
    weights, _ = fit(model, x, y, batch_size=BATCH, callbacks=[Churn()])
    assert (strategy.extended.group.all_gather_stacked(weights) == weights).all()
    assert residual_of(model).any()
    gradient = np.outer(X[0], Y[0])
    np.testing.assert_allclose(
        -weights, EPOCHS * STEPS * gradient, atol=4 * np.abs(gradient).max() / 127
    )
