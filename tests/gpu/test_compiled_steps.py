"""Compiled steps on GPUs: their messages, and ranks or GPUs that compile differently."""

import gc

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.gpu import tracing
from tests.gpu.launch import needs_emulator, on_gpus
from tests.support.harness import Layout
from tests.support.rank import this_rank
from tests.support.xla.programs import recording
from tfdist.errors import RankMismatchError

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
    bucket_bytes = LAYER_BYTES + 4  # a zero keeps a bucket from being empty
    assert tracing.sizes(step, "nccl") == [bucket_bytes + loss_bytes, *[bucket_bytes] * 3]


@needs_emulator
def test_ranks_with_different_programs_send_the_same_buckets():
    on_gpus(TWO_RANKS, check_order)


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
def test_an_embedding_sends_no_more_than_its_table():
    on_gpus(TWO_RANKS, check_embedding_bytes)


def train_embedding(is_distributed):
    """Adam needs each slice. The shards are uneven, and some rows are looked up twice."""
    if is_distributed:
        tfdist.distribute()
    table = keras.layers.Embedding(8, WIDTH, embeddings_initializer="zeros")
    pooling = keras.layers.GlobalAveragePooling1D()
    model = keras.Sequential([keras.Input((3,), dtype="int32"), table, pooling])
    model.compile("adam", "mse")
    tokens = np.random.default_rng(0).integers(8, size=(15, 3), dtype="int32")
    step = last_step(model, tokens, 5)
    return step, [variable.numpy() for variable in (*model.weights, *model.optimizer.variables)]


@needs_emulator
def test_the_indices_of_an_embedding_stay_on_the_gpus():
    ((_, expected),) = on_gpus(Layout(1, 1), train_embedding, False)
    for step, values in on_gpus(TWO_RANKS, train_embedding, True):
        assert tracing.sizes(step, "d2h") == [4]  # the loss
        for value, reference in zip(values, expected, strict=True):
            np.testing.assert_allclose(value, reference, rtol=1e-4, atol=1e-9)


def train_two_tables(is_distributed):
    """Returns the step's messages through the host, and the weights."""
    if is_distributed:
        tfdist.distribute()
    tokens = keras.Input((3,), dtype="int32")
    long, short = (keras.layers.Embedding(8, WIDTH, "zeros") for _ in range(2))
    looked_up = keras.layers.Concatenate(1)([long(tokens), short(tokens[:, :1])])
    model = keras.Model(tokens, keras.layers.GlobalAveragePooling1D()(looked_up))
    model.compile("adam", "mse")
    with recording() as traces:
        last_step(model, np.random.default_rng(0).integers(8, size=(10, 3), dtype="int32"), 5)
    nodes = [node for trace in traces[-1:] for body in trace.values() for node in body.node_def]
    gathers = [node.name for node in nodes if node.op == "PyFunc" and "gather" in node.name]
    return gathers, model.get_weights()


@needs_emulator
def test_one_message_has_the_lengths_of_all_tables():
    ((_, expected),) = on_gpus(Layout(1, 1), train_two_tables, False)
    for gathers, weights in on_gpus(TWO_RANKS, train_two_tables, True):
        assert len(gathers) == 1
        np.testing.assert_allclose(weights, expected, rtol=1e-4, atol=1e-9)


@needs_emulator
def test_one_gpu_keeps_the_slices_of_an_embedding_apart():
    ((_, expected),) = on_gpus(Layout(1, 1), train_embedding, False)
    ((_, values),) = on_gpus(Layout(1, 1), train_embedding, True)
    for value, reference in zip(values, expected, strict=True):
        np.testing.assert_allclose(value, reference, rtol=1e-4, atol=1e-9)


def train_dense(momentum):
    tfdist.distribute(fusion_bytes=LAYER_BYTES + 64)
    model = dense_model(keras.optimizers.SGD(0.1, momentum))
    x = np.random.default_rng(0).normal(0, 0.01, (24, WIDTH)).astype("float32")
    model.fit(x, x, 8, shuffle=False, verbose=0)
    return model.get_weights()


def test_a_restart_loads_its_segments_from_the_persistent_cache(tmp_path):
    def train(momentum):
        flags = {"TF_XLA_FLAGS": f"--tf_xla_persistent_cache_directory={tmp_path}"}
        weights = on_gpus(TWO_RANKS, train_dense, momentum, environ=flags)
        return weights, {path: path.stat().st_mtime_ns for path in tmp_path.glob("*GPU*")}

    first, stored = train(0.5)
    assert len(stored) >= NUM_LAYERS  # three of the backward pass, and the update
    again, after_restart = train(0.5)
    assert after_restart == stored
    np.testing.assert_array_equal(again, first)

    changed, after_change = train(0.9)
    assert len(after_change) == len(stored) + 1  # only the update has that constant
    np.testing.assert_array_equal(changed, on_gpus(TWO_RANKS, train_dense, 0.9))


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


def compile_on_one_rank():
    tfdist.distribute()
    x = np.ones((4, WIDTH), "float32")
    with pytest.raises(RankMismatchError, match="in compiled segments"):
        dense_model(jit_compile=this_rank() == 0).fit(x, x, verbose=0)


def test_a_step_that_only_one_rank_compiles_is_refused():
    on_gpus(TWO_RANKS, compile_on_one_rank)


def check_one_new_shape():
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


def gpu_bytes_before_and_after_a_collection():
    """The first sparse update is tried on copies of the variables, while other threads watch."""
    tfdist.distribute()
    table = keras.layers.Embedding(4096, 16, embeddings_initializer="ones")
    model = keras.Sequential([keras.Input((2,), dtype="int32"), table])
    model.compile("adam", "mse")
    gc.disable()  # a collection would hide what a cycle keeps alive
    model.fit(np.ones((8, 2), "int32"), np.ones((8, 2, 16)), 4, verbose=0)
    before = tf.config.experimental.get_memory_info("GPU:0")["current"]
    gc.collect()
    return before, tf.config.experimental.get_memory_info("GPU:0")["current"]


def test_no_tensor_of_a_step_waits_for_the_garbage_collector():
    table_bytes = 4096 * 16 * 4
    for before, after in on_gpus(TWO_RANKS, gpu_bytes_before_and_after_a_collection):
        assert before < after + table_bytes
