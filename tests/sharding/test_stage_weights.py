"""`shard_weights` in pipelines: the replicas of a stage divide its weights and optimizer state."""

from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference, tfdist_reference
from tests.support.sharding.weight_sharding import sharding, TARGETS, traced_messages
from tests.support.training import dense, init, mlp, some_data
from tfdist import HierarchicalStrategy
from tfdist._compat.variables import read_copy, training_variables_of
from tfdist.callbacks import CheckpointAndResume
from tfdist.errors import IncompatibleFeaturesError
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.pipeline import PipelineModel
from tfdist.sharding.weights.variable import sharded_among


class Shares(keras.callbacks.Callback):
    """Checks that two ranks hold half of each variable, and the others nothing."""

    def on_train_batch_end(self, batch, logs=None):
        variables = [
            variable
            for variable in sharded_among(training_variables_of(self.model))
            if variable.shape == (6, 6)
        ]
        sizes = np.array([np.size(read_copy(variable.shard)) for variable in variables])
        assert len(variables) >= 4
        assert not any(variable.is_whole for variable in variables)
        assert (
            np.sort(self.model.distribute_strategy.extended.group.all_gather_stacked(sizes).T)
            == [0, 0, 18, 18]
        ).all()


def deep():
    return keras.Sequential(
        [
            keras.Input((6,)),
            *(dense(6, n, activation="tanh", use_bias=n == 1) for n in range(3)),
            dense(1, 9),
        ]
    )


def momentum():
    return keras.optimizers.SGD(0.1, 0.9)


def train(
    schedule=None,
    build=deep,
    optimizer=momentum,
    data=None,
    balance=(2, 2),
    jit_compile=False,
    epochs=2,
    **fit,
):
    model = build()
    if schedule:
        model = PipelineModel(
            model, None, schedule, 2 if schedule in ("gpipe", "1f1b") else None, list(balance)
        )
    model.compile(optimizer(), "mse", jit_compile=jit_compile)
    history = model.fit(*(data or some_data(24)), 8, epochs, 0, shuffle=False, **fit).history
    return [
        *(model.unpipelined() if schedule else model).get_weights(),
        *(history[name][-1] for name in sorted(history)),
    ]


def assert_close(actual, expected):
    for mine, theirs in zip(actual, expected, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-5, equal_nan=False)


@pytest.mark.slow
@on_ranks(Layout(4, 1, "mpi"))
def test_two_pipelines_train_and_validate_as_one_process():
    with sharding(pipelined=2).scope(), traced_messages() as messages:
        actual = train("1f1b", validation_data=some_data(8), callbacks=[Shares()])
    assert (6, 6) in messages["reduce_scatter"]
    assert_close(
        actual, plain_reference("stage weights", lambda: train(validation_data=some_data(8)))
    )


@pytest.mark.slow
@on_ranks(Layout(4, 2, "tensorflow"))
def test_asynchronous_schedules():
    strategy = sharding(devices=["CPU:0"], pipelined=2)
    for schedule in ("stash", "spectrain"):
        with strategy.scope():
            actual = train(schedule, epochs=1, callbacks=[Shares()])
        assert_close(
            actual,
            tfdist_reference(
                ("stage weights", schedule), lambda schedule=schedule: train(schedule, epochs=1)
            ),
        )


def varied():
    """With a table, a frozen layer, a regularizer, and a layer that both stages use."""
    tokens = keras.Input((4,), dtype="int32")
    tied = dense(6, 3, activation="tanh")
    h = keras.layers.Flatten()(keras.layers.Embedding(32, 5, init(1))(tokens))
    h = tied(dense(6, 4, kernel_regularizer="l2")(tied(dense(6, 2, trainable=False)(h))))
    return keras.Model(tokens, dense(1, 5)(h))


@pytest.mark.slow
@on_ranks(Layout(4, 1, "mpi"))
def test_xla_loss_scaling_clipping_and_tied_weights():
    def optimizer():
        return LossScaleOptimizer(
            keras.optimizers.SGD(0.1, 0.9, global_clipnorm=0.3), initial_scale=4.0
        )

    tokens = np.arange(64, dtype="int32").reshape(16, 4) ** 2 % 31
    arguments = {
        "build": varied,
        "optimizer": optimizer,
        "data": (tokens, TARGETS[:16]),
        "balance": (4, 3),
    }
    with sharding(pipelined=2, loss_reduction="mean").scope():
        actual = train("gpipe", jit_compile=True, **arguments)

    def look_up(layer, indices):
        # Reading the full table makes its gradient dense, as a pipeline's is.
        return tf.one_hot(indices, 32) @ (1.0 * layer.embeddings)

    with mock.patch.object(keras.layers.Embedding, "call", look_up):
        assert_close(actual, tfdist_reference("varied stage weights", lambda: train(**arguments)))


@pytest.mark.slow
@on_ranks(Layout(4, 1, "mpi"))
def test_statistics_and_small_slots_are_saved_and_resumed():
    def build():
        return keras.Sequential(
            [
                keras.Input((6,)),
                dense(6, 1),
                dense(6, 2, activation="tanh"),
                keras.layers.BatchNormalization(),
                dense(1, 3),
            ]
        )

    arguments = {
        "build": build,
        "optimizer": lambda: keras.optimizers.Adafactor(0.01),
        "balance": (1, 3),
    }
    strategy = sharding(pipelined=2, sync_batch_norm=False)
    with strategy.scope():
        train("gpipe", epochs=1, callbacks=[CheckpointAndResume("saved")], **arguments)
        actual = train(
            "gpipe",
            callbacks=[
                CheckpointAndResume("saved"),
                keras.callbacks.ModelCheckpoint("model.keras"),
            ],
            **arguments,
        )
    strategy.extended.group.barrier(lambda: "finish reading")
    with HierarchicalStrategy(pipelined=2, sync_batch_norm=False).scope():
        assert_close(actual, train("gpipe", **arguments))


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_a_process_has_one_stage():
    with sharding(pipelined=True).scope(), refused(IncompatibleFeaturesError, local_pipeline=True):
        PipelineModel(mlp(), balance="parameters")
    with sharding(pipelined=2).scope(), refused(IncompatibleFeaturesError, several_devices=True):
        PipelineModel(deep(), balance="parameters")
