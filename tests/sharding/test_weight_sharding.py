"""`shard_weights` gives what one process gives, and gathers no more than it must."""

import os
import socket
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import tfdist_reference
from tests.support.sharding.weight_sharding import (
    _random,
    check,
    sharding,
    TARGETS,
)
from tests.support.training import dense, init, mlp, some_data
from tests.support.versions import has_working_muon
from tfdist._compat.keras_version import KERAS_3
from tfdist.cluster.launch import read_launch
from tfdist.errors import IncompatibleFeaturesError, InvalidArgumentError
from tfdist.plans import shards

TOKENS = _random.integers(0, 23, (17, 4)).astype("int32")


class Tied(keras.Model):
    """Subclassed, with tied embeddings, a frozen layer, a regularizer, a convolution and, on Keras
    3, LoRA.
    """

    def __init__(self):
        super().__init__()
        self.table = keras.layers.Embedding(23, 5, init(1))
        self.frozen = dense(5, 2, trainable=False)
        self.conv = keras.layers.Conv1D(5, 3, kernel_initializer=init(3), kernel_regularizer="l2")
        self.adapted = dense(5, 4, activation="tanh")
        self(TOKENS)
        if KERAS_3:
            self.adapted.enable_lora(2, a_initializer=init(5), b_initializer=init(6))

    def call(self, tokens):
        h = tf.reduce_mean(self.adapted(self.conv(self.frozen(self.table(tokens)))), 1)
        return tf.matmul(h, tf.transpose(self.table.embeddings))[:, :1]


def recommender():
    table = keras.layers.Embedding(23, 5, init(1))
    return keras.Sequential(
        [keras.Input((4,), dtype="int32"), table, keras.layers.Flatten(), dense(1, 2)]
    )


@pytest.mark.slow
@on_ranks(Layout(3, 1, "mpi"), Layout(2, 1, "horovod"))
def test_a_subclassed_model_equals_one_process():
    _, messages = check(
        sharding(),
        Tied,
        lambda: keras.optimizers.AdamW(0.01, global_clipnorm=0.5),
        (TOKENS, TARGETS),
    )
    assert (23, 5) in messages["reduce_scatter"]
    assert max(messages["all_gather_numbers"]) >= 4  # the norms of all gradients travel together


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_weights_are_gathered_twice_and_gradients_leave_as_they_appear():
    def build():
        return keras.Sequential(
            [keras.Input((6,)), *(dense(n, n, use_bias=False) for n in (7, 8, 9, 10, 11, 12, 1))]
        )

    _, messages = check(
        sharding(),
        build,
        lambda: tfdist.optimizers.LARS(1.0, weight_decay=0.01),
        some_data(16),
        reference=tfdist_reference,
    )
    forward = [(6, 7), (7, 8), (8, 9), (9, 10), (10, 11), (11, 12), (12, 1)]
    # The last two are still there.
    assert messages["all_gather"][:11] == [*forward, *forward[4:0:-1]]
    assert messages["order"][7:19].count("reduce_scatter") == 7
    assert messages["order"].index("reduce_scatter") < 9
    assert set(messages["all_gather_numbers"]) == {14}


@pytest.mark.essential
@on_ranks(Layout(2, 1, "mpi"))
def test_xla():
    data = TOKENS[:12], TARGETS[:12]
    check(
        sharding(),
        Tied,
        lambda: keras.optimizers.Adam(0.01, clipnorm=0.5),
        data,
        fit={"batch_size": 6},
        jit_compile=KERAS_3,
    )


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_mixed_precision_skips_a_step_on_all_ranks():
    def optimizer():
        return tfdist.mixed_precision.LossScaleOptimizer(
            keras.optimizers.SGD(0.1, 0.9), initial_scale=4.0
        )

    x, y = some_data(16)
    for jit_compile in {False, bool(KERAS_3)}:
        model, sent = check(
            sharding(),
            lambda: mlp(dtype="mixed_float16"),
            optimizer,
            (x, y),
            1e-3,
            reference=tfdist_reference,
            jit_compile=jit_compile,
        )
        assert (6, 8) in sent["reduce_scatter"]
        before = model.get_weights()
        model.fit(
            x[:8],
            np.where(np.arange(8)[:, None] == 7, np.inf, y[:8]).astype("float32"),
            batch_size=8,
            verbose=0,
        )
        np.testing.assert_equal(model.get_weights(), before)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_optimizers():
    strategy = sharding()
    optimizers = keras.optimizers
    makers = [
        lambda: optimizers.SGD(0.1, 0.9, use_ema=True, ema_momentum=0.5),
    ]
    if KERAS_3:
        makers.append(lambda: optimizers.Lamb(0.01))
    if has_working_muon():
        makers.append(lambda: optimizers.Muon(0.01))
    for make in makers:
        check(strategy, mlp, make, some_data(16), 1e-4)

    def accumulating():
        return tfdist.optimizers.GradientAccumulation(optimizers.Adam(0.01), 2)

    check(strategy, mlp, accumulating, some_data(16), 1e-4, reference=tfdist_reference)


@pytest.mark.essential
@on_ranks(Layout(2, 1, "mpi"))
def test_adafactor_takes_its_means_over_all_shards():
    check(sharding(), mlp, lambda: keras.optimizers.Adafactor(0.01), some_data(16), 1e-4)


class Recomputed(keras.layers.Dense):
    def call(self, x):
        return tf.recompute_grad(lambda x: keras.layers.Dense.call(self, x))(x)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_recomputation_loops_constraints_and_statistics():
    def build():
        layers = [
            keras.layers.Reshape((2, 3)),
            keras.layers.SimpleRNN(4, kernel_initializer=init(1), recurrent_initializer=init(2)),
        ]
        layers += [
            Recomputed(5, "tanh", kernel_initializer=init(3)),
            keras.layers.BatchNormalization(synchronized=True),
        ]
        return keras.Sequential(
            [
                keras.Input((6,)),
                *layers,
                dense(1, 4, kernel_constraint=keras.constraints.MaxNorm(0.5)),
            ]
        )

    check(
        sharding(), build, lambda: keras.optimizers.SGD(0.1), some_data(16), steps_per_execution=2
    )


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), Layout(2, 1, "horovod"))
def test_only_the_rows_that_are_looked_up_travel():
    shards.MIN_TABLE_BYTES = 0
    for strategy in (sharding(), tfdist.HierarchicalStrategy(shard_optimizer=True)):
        for optimizer in (lambda: keras.optimizers.SGD(0.1), lambda: keras.optimizers.Adam(0.01)):
            model, messages = check(strategy, recommender, optimizer, (TOKENS[:16], TARGETS[:16]))
            assert (23, 5) in messages["look_up"]
            assert (23, 5) not in messages["all_gather"] + messages["reduce_scatter"]
    predicted = model.predict(TOKENS[:8], verbose=0)
    # `shard_optimizer` leaves it whole.
    with mock.patch.object(strategy._coordinator, "request", side_effect=AssertionError):
        np.testing.assert_allclose(predicted, model(TOKENS[:8]), atol=1e-6)
    with pytest.raises(tf.errors.InvalidArgumentError, match="sharded table"):
        model.predict(TOKENS[:8] + 23 * (np.arange(8)[:, None] == 7).astype("int32"), verbose=0)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_tables_under_shard_optimizer_with_norms_and_eagerly():
    shards.MIN_TABLE_BYTES = 0
    data = (TOKENS[:16], TARGETS[:16])
    strategy = tfdist.HierarchicalStrategy(shard_optimizer=True)
    check(strategy, recommender, lambda: keras.optimizers.SGD(0.1, 0.9), data, run_eagerly=True)
    check(
        strategy, recommender, lambda: tfdist.optimizers.LARS(1.0), data, reference=tfdist_reference
    )
    check(
        strategy,
        recommender,
        lambda: tfdist.optimizers.KFAC(0.1, damping=0.1),
        data,
        1e-4,
        reference=tfdist_reference,
    )


@pytest.mark.slow
@on_ranks(Layout(4, 1, "mpi"))
def test_within_hosts():
    with mock.patch.object(
        socket, "gethostname", return_value=f"host-{read_launch(os.environ).rank // 2}"
    ):
        strategy = sharding(shard_weights="hosts")
    model, _ = check(
        strategy,
        recommender,
        lambda: keras.optimizers.SGD(0.1, 0.9, clipnorm=0.1),
        (TOKENS[:16], TARGETS[:16]),
    )
    table = model.weights[0].value if KERAS_3 else model.weights[0]
    assert table.tfdist_placement.shard.shape == [12 - strategy.rank % 2, 5]


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_refusals():
    with refused(IncompatibleFeaturesError, several_devices=True):
        sharding()
    with refused(InvalidArgumentError, shard_weights="host"):
        sharding(shard_weights="host")
    with sharding(devices=["CPU:0"]).scope():
        model = mlp()
        model.compile("sgd", "mse", run_eagerly=True)
    with refused(IncompatibleFeaturesError, eager=True):
        model.fit(*some_data(8), verbose=0)
