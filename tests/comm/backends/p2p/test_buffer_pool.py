import numpy as np
import pytest
import tensorflow as tf

from tfdist.comm.backends.p2p.buffer_pool import aligned_offsets, ALIGNMENT_BYTES, BufferPool


def test_unused_sizes_are_evicted():
    pool = BufferPool()
    first = pool.take(1, np.dtype("uint8"))
    for length in range(2, 2000):
        pool.take(length, np.dtype("uint8"))
        pool.take(1, np.dtype("uint8"))
    assert len(pool._buffers) < 1100
    assert len(pool._buffers[1]) == 2
    first[:] = 1


def test_an_unreferenced_buffer_is_reused():
    pool = BufferPool()
    first = pool.take(100, np.dtype("float32"))
    view = first[10:20].reshape(2, 5)
    address = first.ctypes.data
    del first
    second = pool.take(100, np.dtype("float32"))
    assert second.ctypes.data != address
    del view
    assert pool.take(100, np.dtype("float32")).ctypes.data == address


def test_tensorflow_wraps_a_buffer_without_a_copy():
    pool = BufferPool()
    addresses = []

    def fill(value):
        array = pool.take(1000, np.dtype("float32"))
        array[:] = value
        addresses.append(array.ctypes.data)
        return array

    def look(array):
        addresses.append(array.ctypes.data)
        return array.sum()

    step = tf.function(
        lambda value: tf.numpy_function(
            look, [tf.numpy_function(fill, [value], tf.float32)], tf.float32
        )
    )
    assert [float(step(tf.constant(float(value)))) for value in range(4)] == [0, 1000, 2000, 3000]
    assert addresses[::2] == addresses[1::2]
    assert len(set(addresses)) <= 2


def test_referenced_results_are_not_overwritten():
    pool = BufferPool()

    def fill(value):
        array = pool.take(64, np.dtype("float32"))
        array[:] = value
        return array

    step = tf.function(lambda value: tf.numpy_function(fill, [value], tf.float32))
    kept = [step(tf.constant(float(value))) for value in range(5)]
    assert [float(result[0]) for result in kept] == [0, 1, 2, 3, 4]


@pytest.mark.parametrize(
    ("lengths", "itemsize", "offsets"),
    [([], 4, [0]), ([1], 4, [0, 16]), ([16, 17, 0], 4, [0, 16, 48, 48]), ([9], 8, [0, 16])],
)
def test_offsets(lengths, itemsize, offsets):
    assert aligned_offsets(lengths, itemsize) == offsets
    assert all(offset * itemsize % ALIGNMENT_BYTES == 0 for offset in offsets)
