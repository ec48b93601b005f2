"""The module below Horovod's collectives, the global process set, and `init` with all ranks."""

import horovod.tensorflow as hvd
import horovod.tensorflow.mpi_ops as mpi_ops
import tensorflow as tf

from tests.horovod_api import parts

hvd.init(comm=[], process_sets=[])
parts.pin_gpu(hvd)
everyone = hvd.global_process_set


@tf.function(jit_compile=parts.jit())
def reduce(x):
    with tf.GradientTape() as tape:
        tape.watch(x)
        total = mpi_ops._allreduce(tf.tanh(x[:, None] @ x[None] / 4), process_set=everyone)
    return total, tape.gradient(total, x)


x = tf.constant([1.5, -2.0]) + mpi_ops.rank()
total, gradient = reduce(x)
half = tf.cast(x * 1001.3, tf.float16)
result = {
    "sum": total,
    "gradient": gradient,
    "average": mpi_ops._allreduce(x, "average", mpi_ops.Average, 2.0, 3.0),
    "grouped": mpi_ops._grouped_allreduce([x, x**2]),
    # float16 would round this factor to 0.
    "prescaled half": 1e5 * tf.cast(mpi_ops._allreduce(half, prescale_factor=2e-8), tf.float32),
    "process set": [everyone.process_set_id, everyone.size(), everyone.rank(), *everyone.ranks],
    "flags": [everyone.included(), hvd.is_homogeneous()],
}
