"""After `fit`, sharded optimizer state is whole on every rank, but takes no more GPU memory."""

import gc
import importlib.util
import tempfile
import time
from unittest import mock

import numpy as np
import pytest
import tensorflow as tf
from tensorflow.python.eager import context

from tests.gpu.launch import in_plain_process, on_gpus
from tests.support.gpu.features import layout_of
from tests.support.harness import Layout
from tests.support.preloaded import LEGACY_KERAS

pytestmark = pytest.mark.slow
WIDTH = 64
KERNEL_BYTES = 4 * WIDTH**2


def create_model(rows):
    """The table is split by rows if it is larger than the other layers together."""
    model = tf.keras.Sequential(
        [
            tf.keras.Input((), dtype="int32"),
            tf.keras.layers.Embedding(rows, WIDTH, embeddings_initializer="zeros"),
            *(tf.keras.layers.Dense(WIDTH, None, False, "zeros") for _ in range(4)),
        ]
    )
    random = np.random.default_rng(0)
    model.set_weights([random.normal(0, 0.2, weight.shape) for weight in model.weights])
    model.compile(tf.keras.optimizers.Adam(epsilon=1e-3), "mse", jit_compile=False)
    model.optimizer.build(model.trainable_variables)
    return model


def allocate_exactly():
    """By default a tensor may take, and count as, a free chunk of almost twice its size."""
    config = tf.compat.v1.ConfigProto()
    # This is between one byte and the smallest chunk, 256 bytes, on GPUs of 0.5 to 128 GB.
    config.gpu_options.experimental.internal_fragmentation_fraction = 2e-9
    context.context()._config = config


def gpu_bytes(kind="current"):
    if not tf.config.list_logical_devices("GPU"):
        return 0
    tf.test.experimental.sync_devices()
    time.sleep(0.2)  # Another thread frees the sources of finished copies.
    gc.collect()
    return tf.config.experimental.get_memory_info("GPU:0")[kind]


def use_state(rows, saves=True, data_parallel=tf.function):
    """Returns the results of each use, and the GPU bytes beyond those between steps."""
    model = create_model(rows)
    optimizer = model.optimizer
    x, y = np.arange(4, dtype="int32") * (rows // 4), np.ones((4, WIDTH), "float32")
    results, memory = {}, {}

    def record(name):
        results[name] = np.concatenate([slot.numpy().ravel() for slot in optimizer.variables])
        memory[name] = gpu_bytes()

    def fit():
        callback = tf.keras.callbacks.LambdaCallback(
            on_epoch_end=lambda *_: memory.setdefault("training", gpu_bytes())
        )
        model.fit(x, y, batch_size=4, shuffle=False, callbacks=[callback], verbose=0)

    @tf.function
    def norms():
        return [tf.norm(slot.value) for slot in optimizer.variables[2:]]

    @data_parallel
    def step(x, y):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(model(x) - y))
        optimizer.apply(tape.gradient(loss, model.trainable_variables), model.trainable_variables)

    norms.get_concrete_function()
    fit()
    record("fit")
    model.evaluate(x, y, verbose=0)
    record("evaluate")
    with tempfile.TemporaryDirectory() as folder:
        if saves:
            model.save(f"{folder}/model.keras")
            model.save_weights(f"{folder}/model.weights.h5")
        record("save")
        fit()
        record("second fit")
        if saves:
            model.load_weights(f"{folder}/model.weights.h5")
    memory["load"] = gpu_bytes()
    fit()
    record("fit after loading")
    growth = {name: size - memory["training"] for name, size in memory.items()}

    results["function that was traced before fit"] = np.array(norms())
    fit()
    for slot in optimizer.variables[2::2]:
        slot.value.assign_add(tf.fill(slot.shape, 0.01))
    step(x, y)
    record("custom loop")
    return results, growth


def use_sharded_state(rows, min_table_bytes):
    import tfdist

    allocate_exactly()
    with mock.patch("tfdist.plans.shards.MIN_TABLE_BYTES", min_table_bytes):
        strategy = tfdist.distribute(shard_optimizer=True)
        return use_state(rows, strategy.is_chief, tfdist.data_parallel)


@pytest.mark.parametrize(
    ("layout", "rows", "min_table_bytes"),
    [
        (layout_of("2x2"), 5 * WIDTH, 2**30),
        (layout_of("2x1"), 2 * WIDTH, 0),
    ],
    ids=["split_by_rows", "sharded_table"],
)
def test_gathered_state_takes_no_gpu_memory_until_it_is_used_there(layout, rows, min_table_bytes):
    expected, _ = in_plain_process(use_state, rows)
    for results, growth in on_gpus(layout, use_sharded_state, rows, min_table_bytes):
        print("GPU bytes beyond those between steps:", growth)
        for name, values in expected.items():
            np.testing.assert_allclose(results[name], values, rtol=1e-4, atol=1e-6, err_msg=name)
        assert max(growth.values()) < 2 * KERNEL_BYTES  # the state of one layer


def save_checkpoint(options=None):
    """Returns the state after `fit`, as saved by TensorFlow, and after a second `fit`."""
    if options is not None:
        importlib.import_module("tfdist").distribute(shard_optimizer=True, **options)
    layers = [tf.keras.layers.Dense(WIDTH, None, False, "identity") for _ in range(8)]
    model = tf.keras.Sequential([tf.keras.Input((WIDTH,)), *layers])
    model.compile(tf.keras.optimizers.Adam(epsilon=1e-3), "mse", jit_compile=False)
    x = np.eye(6, WIDTH, dtype="float32")
    sizes = []
    measure = tf.keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: sizes.append(gpu_bytes()))
    model.fit(x, -x, shuffle=False, callbacks=[measure], verbose=0)
    model.evaluate(x, -x, verbose=0)
    checkpoint = tf.train.Checkpoint(state=list(model.optimizer.variables))
    with tempfile.TemporaryDirectory() as folder:
        before = gpu_bytes()
        growth = before - sizes[0]
        if options is not None:
            tf.config.experimental.reset_memory_stats("GPU:0")
        path = checkpoint.write(f"{folder}/state")
        assert gpu_bytes("peak") - before < 4 * KERNEL_BYTES
        model.fit(x, -x, shuffle=False, verbose=0)
        state = [slot.numpy().ravel() for slot in model.optimizer.variables]
        checkpoint.read(path)
    state += [slot.numpy().ravel() for slot in model.optimizer.variables]
    return np.concatenate(state), growth


@pytest.mark.parametrize(
    ("layout", "options", "legacy_keras"),
    [
        (Layout(2, 1, "mpi"), {}, True),
        (Layout(3, 1, "tensorflow", most=3), {"communicator": "tcp"}, False),
    ],
    ids=["tf_keras", "elastic"],
)
def test_gathered_state_is_saved_from_host_memory(layout, options, legacy_keras):
    if legacy_keras and not importlib.util.find_spec("tf_keras"):
        pytest.skip("needs tf_keras")
    expected, _ = in_plain_process(save_checkpoint, legacy_keras=legacy_keras)
    environ = LEGACY_KERAS if legacy_keras else {}
    for state, growth in on_gpus(layout, save_checkpoint, options, environ=environ):
        print("GPU bytes beyond those between steps:", growth)
        np.testing.assert_allclose(state, expected, rtol=1e-4, atol=1e-6)
        assert growth < 2 * KERNEL_BYTES
