"""Checks Horovod's collectives on GPU tensors, in each of two ranks."""

import horovod.tensorflow as hvd
import tensorflow as tf
from numpy.testing import assert_array_equal


def check_collectives(rank):
    values = tf.constant([1.0, 2.0]) + 10 * rank
    assert "GPU" in values.device
    for dtype in (tf.float32, tf.float16, tf.float64, tf.int64, tf.uint8):
        assert_array_equal(hvd.allreduce(tf.cast(values, dtype), op=hvd.Sum), [12, 14])
    # Fusing and scaling take Horovod's own kernels.
    for dtype in (tf.float32, tf.float16):
        group = [tf.cast(values, dtype), tf.cast(2 * values, dtype)]
        assert_array_equal(hvd.grouped_allreduce(group, prescale_factor=2.0), [[12, 14], [24, 28]])
    assert_array_equal(hvd.allgather(values), [1, 2, 11, 12])
    assert_array_equal(hvd.allgather(values[rank:]), [1, 2, 12])
    assert_array_equal(hvd.broadcast(values, root_rank=1), [11, 12])
    assert_array_equal(hvd.alltoall(values), [1 + rank, 11 + rank])
    assert_array_equal(hvd.reducescatter(values, op=hvd.Sum), [12 + 2 * rank])
    assert_array_equal(hvd.reducescatter(tf.ones(3), op=hvd.Sum), [2] * (2 - rank))
    alone = [hvd.add_process_set([member]) for member in range(2)]
    assert_array_equal(hvd.allreduce(values, op=hvd.Sum, process_set=alone[rank]), values)
    for process_set in alone:
        hvd.remove_process_set(process_set)


def main():
    hvd.init(process_sets="dynamic")
    tf.config.set_visible_devices(tf.config.list_physical_devices("GPU")[hvd.local_rank()], "GPU")
    # Horovod reduces under tf.device(""), which in eager code is the CPU unless a scope names
    # another device.
    with tf.device("GPU:0"):
        check_collectives(hvd.rank())
    hvd.shutdown()
    hvd.init(process_sets="dynamic")
    with tf.device("GPU:0"):
        check_collectives(hvd.rank())


if __name__ == "__main__":
    main()
