"""All-reduces inside the compiled step: their order, their bytes, and where they are used."""

import os
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.gpu import tracing
from tests.gpu.launch import needs_emulator, needs_xla_collectives, on_gpus
from tests.support.harness import Layout
from tests.support.rank import this_rank
from tests.xla.programs import recording
from tfdist.cluster.launch import XLA_COLLECTIVES
from tfdist.errors import RankMismatchError

pytestmark = needs_xla_collectives
TWO_RANKS = Layout(2, 1, "tensorflow")
WIDTH = 32
LAYER_BYTES = 4 * WIDTH * WIDTH
NUM_LAYERS = 4


def dense_model(optimizer="sgd", **options):
    layers = [
        keras.layers.Dense(WIDTH, "tanh", use_bias=False, kernel_initializer="ones")
        for _ in range(NUM_LAYERS)
    ]
    model = keras.Sequential([keras.Input((WIDTH,)), *layers])
    model.compile(optimizer, "mse", **options)
    return model


def last_step(model, x, batch_size):
    callback = keras.callbacks.LambdaCallback(
        on_epoch_begin=lambda epoch, logs: tracing.begin_epoch(),
        on_train_batch_begin=lambda batch, logs: tracing.begin_step(),
        on_train_batch_end=lambda batch, logs: tracing.end_epoch(),
    )
    y = np.ones((len(x), WIDTH), "float32")
    model.fit(x, y, batch_size, shuffle=False, verbose=0, callbacks=[callback])
    return tracing.last_epoch()[-1]


def check_order():
    tfdist.distribute(fusion_bytes=LAYER_BYTES + 64)
    # The shards differ, so the ranks compile different programs.
    step = last_step(dense_model(), np.ones((66, WIDTH), "float32"), 33)
    loss_bytes = 8
    assert tracing.sizes(step, "nccl") == [LAYER_BYTES + loss_bytes, *[LAYER_BYTES] * 3, 4]

    products = [event.last_kernel for event in step if event.detail == "gemm"]
    calls = [event for event in step if event.kind == "nccl"]
    for bucket, call in enumerate(calls[: NUM_LAYERS - 1]):
        # It does not wait for the gradient of the next layer's weights.
        awaited = sum(product <= call.last_kernel for product in products)
        assert awaited <= NUM_LAYERS + 2 + 2 * bucket

    ids = [event.detail.split()[0] for event in tracing.events() if event.kind == "nccl_init"]
    assert len(ids) == len(set(ids)), "NCCL can create only one communicator from an id"


@needs_emulator
@pytest.mark.smoke
def test_buckets_keep_their_order_and_start_within_the_backward_pass(capsys):
    on_gpus(TWO_RANKS, check_order)
    assert "iota" not in capsys.readouterr().out  # XLA's complaint about device ids


def check_embedding_bytes():
    tfdist.distribute()
    num_rows = 16
    model = keras.Sequential(
        [
            keras.Input((num_rows,), dtype="int32"),
            keras.layers.Embedding(num_rows, WIDTH),
            keras.layers.GlobalAveragePooling1D(),
        ]
    )
    model.compile(keras.optimizers.LossScaleOptimizer(tfdist.optimizers.LARS(0.1)), "mse")
    tokens = np.tile(np.arange(num_rows, dtype="int32"), [16, 1])
    step = last_step(model, tokens, 8)
    calls = [event for event in step if event.kind == "nccl"]
    assert all("AllReduce" in call.detail for call in calls), calls
    assert 0 <= max(call.size for call in calls) - 4 * num_rows * WIDTH <= 4


@needs_emulator
@pytest.mark.parametrize("in_xla", ["1", "0"])
def test_an_embedding_sends_no_more_than_its_table(in_xla):
    on_gpus(TWO_RANKS, check_embedding_bytes, environ={XLA_COLLECTIVES: in_xla})


def check_overflow():
    strategy = tfdist.distribute()
    optimizer = tfdist.mixed_precision.LossScaleOptimizer(
        keras.optimizers.Adam(), initial_scale=64.0, max_skipped_steps=2
    )
    model = dense_model(optimizer)
    x = np.zeros((4, WIDTH), "float32")
    bad = x.copy()
    bad[-1] = np.inf  # on the second GPU

    def copies(variable):
        return [copy.numpy() for copy in strategy.experimental_local_results(variable.value)]

    with recording() as traces:
        model.train_on_batch(x, x)
        model.train_on_batch(x, bad)
    assert not {"IsFinite", "Sqrt"} & traces.uncompiled()
    checks = [
        node.device
        for function in traces[-1].values()
        for node in function.node_def
        if "f" in node.attr
        and any(inner.op == "IsFinite" for inner in traces[-1][node.attr["f"].func.name].node_def)
    ]
    assert sorted(checks) == ["/device:GPU:0", "/device:GPU:1"]
    assert copies(optimizer.dynamic_scale) == [32, 32]
    assert copies(optimizer.iterations) == [1, 1]
    np.testing.assert_array_equal(copies(model.weights[0]), 1)
    with pytest.raises(tf.errors.InvalidArgumentError, match="max_skipped_steps=2"):
        model.train_on_batch(x, bad)


def test_each_gpu_skips_an_overflow_by_its_own_check():
    on_gpus(Layout(1, 2), check_overflow)


def check_disagreements():
    with mock.patch.dict(os.environ, {XLA_COLLECTIVES: str(this_rank())}):
        assert f"because of {XLA_COLLECTIVES}=0" in tfdist.HierarchicalStrategy().gradient_path

    assert "inside XLA" in tfdist.distribute().gradient_path
    x = np.ones((4, WIDTH), "float32")
    with pytest.raises(RankMismatchError, match="inside XLA"):
        dense_model(jit_compile=this_rank() == 0).fit(x, x, verbose=0)


def test_ranks_never_use_different_communicators():
    on_gpus(TWO_RANKS, check_disagreements)


def check_abort():
    def aborted(**arguments):
        """An aborted all-reduce leaves its buffer as it is."""
        return tf.identity(arguments["input"])

    tfdist.distribute()
    x = np.ones((4, WIDTH), "float32")
    dense_model().predict(x, verbose=0)  # passes the start-up check
    finished = mock.Mock()
    callback = keras.callbacks.LambdaCallback(on_train_batch_end=finished)
    with (
        mock.patch.object(tf.raw_ops, "CollectiveReduceV2", aborted),
        pytest.raises(tf.errors.InvalidArgumentError, match="NCCL has aborted"),
    ):
        dense_model().fit(x, x, verbose=0, callbacks=[callback])
    finished.assert_not_called()


def test_no_callback_follows_a_step_whose_all_reduces_were_aborted():
    on_gpus(TWO_RANKS, check_abort)


def check_one_new_shape():
    """Inside XLA, the GPU with the new program would wait for the other at its first call."""
    strategy = tfdist.distribute()

    @tf.function(jit_compile=True, reduce_retracing=True)
    def step(x):
        return tf.distribute.get_replica_context().all_reduce("SUM", tf.reduce_sum(x))

    for sizes in [(4, 4), (4, 3), (4, 2)]:
        shards = strategy.experimental_distribute_values_from_function(
            lambda context, sizes=sizes: tf.ones([sizes[context.replica_id_in_sync_group], 2])
        )
        totals = strategy.experimental_local_results(strategy.run(step, (shards,)))
        np.testing.assert_array_equal(totals, 2 * sum(sizes))


@pytest.mark.parametrize("layout", [Layout(1, 2), TWO_RANKS], ids=str)
def test_one_gpu_may_compile_for_a_new_shape_alone(layout):
    on_gpus(layout, check_one_new_shape)


class SampledRows(keras.layers.Layer):
    def build(self, shape):
        self.table = self.add_weight(shape=(64, WIDTH), initializer="zeros")
        self.seed = keras.random.SeedGenerator(1)

    def call(self, x):
        indices = keras.random.randint([3], 0, 64, seed=self.seed)
        return x + tf.reduce_sum(tf.gather(self.table.value, indices), 0)


def changed_rows():
    tfdist.distribute(loss_reduction="mean")
    layer = SampledRows()
    model = keras.Sequential([keras.Input((WIDTH,)), layer])
    model.compile("adam", "mse")
    x = np.ones((4, WIDTH), "float32")
    model.train_on_batch(x, 2 * x)
    return np.flatnonzero(layer.table.numpy()[:, 0]).tolist()


def test_rows_that_one_rank_has_drawn_are_updated_on_all():
    first, second = on_gpus(TWO_RANKS, changed_rows)
    assert first == second
    assert len(first) > 3
