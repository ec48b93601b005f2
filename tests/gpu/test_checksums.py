"""Replicas are compared and made equal without copying their variables to the host."""

from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.gpu import tracing
from tests.gpu.launch import needs_emulator, on_gpus
from tests.support.gpu.features import layout_of

pytestmark = pytest.mark.slow


def random_bits(shape, dtype, seed=0):
    """As floats, they include NaNs and subnormal numbers."""
    size = int(np.prod(shape)) * dtype.size
    octets = np.random.default_rng(seed).integers(2 if dtype.is_bool else 256, size=size)
    return octets.astype(np.uint8).view(dtype.as_numpy_dtype).reshape(shape)


def bytes_to_host():
    return sum(tracing.sizes(tracing.events(), "d2h")) if tracing.is_traced() else 0


def compare_devices():
    from tfdist.state import checksums

    def on(device, arrays):
        with tf.device(device):
            return [tf.Variable(array) for array in arrays]

    names = "float32 float16 bfloat16 float64 complex64 int8 uint8 int32 uint32 int64 bool"
    arrays = [
        random_bits(shape, tf.as_dtype(name))
        for name in names.split()
        for shape in [(), (0, 3), (3,), (7, 301)]
    ]
    on_cpu, on_gpu = on("CPU:0", arrays), on("GPU:0", arrays)
    with mock.patch.object(checksums, "_CHUNK_WORDS", 1024):
        assert checksums.checksums_by_copy(on_gpu) == checksums.checksums_by_copy(on_cpu)
        assert checksums.checksum(on_gpu, 100) == checksums.checksum(on_cpu, 100)

        large = on("GPU:0", [random_bits((256, 256), tf.float32)])
        tf.config.experimental.reset_memory_stats("GPU:0")
        before = bytes_to_host()
        checksums.checksum(large)
    assert bytes_to_host() - before <= 8
    memory = tf.config.experimental.get_memory_info("GPU:0")
    # Three int64 tensors of a chunk, which the allocator may round up to twice their size.
    assert memory["peak"] - memory["current"] <= 2 * 3 * 8 * 1024


def test_checksums_equal_those_of_a_cpu_and_take_little_memory():
    on_gpus(layout_of("1x1"), compare_devices)


def broadcast_bits(options):
    import tfdist
    from tfdist.state import chunks

    strategy = tfdist.HierarchicalStrategy(**options)
    kinds = [
        ((131, 129), tf.float32),
        ((2, 20_001), tf.bfloat16),
        ((33_001,), tf.int8),
        ((4099,), tf.float64),
        ((3,), tf.float32),
    ]
    with strategy.scope():
        variables = [tf.Variable(random_bits(*kind, seed=strategy.rank)) for kind in kinds]
    before = bytes_to_host()
    with mock.patch.object(chunks, "CHUNK_BYTES", 2**15):
        strategy.extended.runner.initial_values.broadcast_new()
    assert bytes_to_host() - before < 2**12
    for variable, kind in zip(variables, kinds, strict=True):
        for copy in variable.values:
            assert copy.numpy().tobytes() == random_bits(*kind).tobytes()


@pytest.mark.parametrize(
    ("layout", "options"),
    [
        (layout_of("2x2"), {}),
        (layout_of("3x1", "mpi"), {"algorithm": "hierarchical"}),
        (layout_of("2x1", "horovod"), {}),
    ],
    ids=["2x2", "hierarchical", "horovod"],
)
def test_a_broadcast_stays_on_the_gpus_and_keeps_every_bit(layout, options):
    on_gpus(layout, broadcast_bits, options)


def fit_and_count():
    import tfdist

    strategy = tfdist.distribute()
    layers = [keras.layers.Dense(128, kernel_initializer="zeros") for _ in range(2)]
    model = keras.Sequential([keras.Input((128,)), *layers])
    random = np.random.default_rng(strategy.rank)
    model.set_weights([random.normal(0, 0.1, weight.shape) for weight in model.weights])
    model.compile("adam", "mse", jit_compile=True)
    x = np.ones((4, 128), "float32")
    with tf.device("CPU:0"):
        data = tf.data.Dataset.from_tensors((x, x))
    counts = []
    count = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: counts.append(bytes_to_host()))
    model.fit(data, epochs=2, validation_data=data, callbacks=[count], shuffle=False, verbose=0)
    return np.diff([*counts, bytes_to_host()])


@needs_emulator
@pytest.mark.parametrize("layout", [layout_of("1x2"), layout_of("2x1")], ids=str)
def test_an_epoch_copies_no_variable_to_the_host(layout):
    for epoch, end in on_gpus(layout, fit_and_count):
        print(f"Bytes copied to the host: {epoch} in an epoch, {end} at the end of fit")
        assert epoch + end < 2**12  # Each GPU has 387 KiB of weights and optimizer state.
