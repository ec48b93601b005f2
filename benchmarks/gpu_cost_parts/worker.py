"""The program of each rank: `python -m gpu_cost_parts.worker SOCKET`."""

import importlib
import os
import sys
from multiprocessing.connection import Client
from unittest import mock

from gpu_cost_parts.cases import Case, Side, SIDES, WORKLOADS
from tests.gpu.emulator import control
from tests.support.rank import this_rank


def main(address: str) -> None:
    job = Client(address, "AF_UNIX")
    case: Case = job.recv()
    side = SIDES[case.side]
    workload = WORKLOADS[case.model]
    rank = this_rank()
    if rank == 0:
        os.environ["XLA_FLAGS"] += f" --xla_dump_to={case.folder}/hlo --xla_dump_hlo_as_text"

    # Only now, since XLA reads its flags once.
    if side.uses_keras_2:
        sys.modules["keras"] = importlib.import_module("tf_keras")
    import keras
    import tensorflow as tf

    from gpu_cost_parts.models import MODELS
    from gpu_cost_parts.recorder import Recorder

    allocate_exact_sizes()
    if side.uses_keras_2:
        # Horovod's operations for XLA do not build since TensorFlow 2.16.
        tf.config.optimizer.set_jit("autoclustering")
        # Merging slices would read their number from a kernel that the dry run skips.
        keras.optimizers.Optimizer._deduplicate_sparse_grad = lambda _, gradients: [
            tf.convert_to_tensor(gradient) for gradient in gradients
        ]
    if side.uses_tfdist:
        distribute(side, rank)
    elif side.uses_horovod:
        import horovod.tensorflow.keras as hvd

        hvd.init()
        tf.config.set_visible_devices(tf.config.list_physical_devices("GPU")[rank], "GPU")
    keras.mixed_precision.set_global_policy(workload.policy)
    batch_size = workload.batch_per_gpu * (side.gpus if side.uses_tfdist else 1)
    model, optimizer, inputs, labels = MODELS[case.model](batch_size)
    if side.uses_horovod and not side.uses_tfdist:
        optimizer = hvd.DistributedOptimizer(optimizer, sparse_as_dense=True)
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(optimizer=optimizer, loss=loss)
    recorder = Recorder(case, rank, job)
    dataset = tf.data.Dataset.from_tensors((inputs, labels)).repeat(recorder.steps_per_epoch)
    model.fit(dataset, epochs=2, shuffle=False, verbose=0, callbacks=[recorder])
    if not side.uses_tfdist and "tfdist" in sys.modules:
        raise RuntimeError(f"The side {case.side} has imported tfdist.")


def allocate_exact_sizes() -> None:
    """By default the allocator pads a buffer by up to 128 MiB, which makes peaks jump by chance."""
    import tensorflow as tf
    from tensorflow.python.eager import context

    config = tf.compat.v1.ConfigProto()
    config.gpu_options.experimental.internal_fragmentation_fraction = 1e-8
    context.context()._config = config  # eager mode has no public way to set it


def distribute(side: Side, rank: int) -> None:
    import tensorflow as tf

    import tfdist
    from tfdist.mixed_precision import LossScaleOptimizer
    from tfdist.state.initial_values import InitialValues
    from tfdist.step.runner import StepRunner

    # The start-up check rightly refuses GPUs that compute nothing.
    mock.patch("tfdist.strategy.preflight.check_reduction").start()
    # Weights hold leftover bytes, which would be taken for a difference between ranks and sent.
    for name in ("broadcast_new", "compare"):
        setattr(InitialValues, name, control.reading_zeros()(getattr(InitialValues, name)))
    StepRunner.compare_weights = control.reading_zeros()(StepRunner.compare_weights)
    # So does the count of skipped steps. Its check still runs, but cannot fail.
    set_limits = LossScaleOptimizer._set_limits
    LossScaleOptimizer._set_limits = lambda self, scale, _: set_limits(self, scale, tf.int64.max)

    look_up_distinct_rows(rank)

    if side.hosts > 1:
        host = rank * side.gpus_per_process // side.gpus_per_host
        socket = mock.patch("tfdist.comm.backends.control_plane.socket").start()
        socket.gethostname.return_value = f"127.0.0.{1 + host}"
        gpus = tf.config.list_physical_devices("GPU")[host * side.gpus_per_host :]
        tf.config.set_visible_devices(gpus[: side.gpus_per_host], "GPU")
    tfdist.distribute(**side.options)


def look_up_distinct_rows(rank: int) -> None:
    """Replaces the indices of sharded tables, which skipped kernels have left as leftover bytes.

    They are still copied to the host. Each token gets a row of its own, which is the most traffic.
    """
    import tensorflow as tf

    from tfdist.sharding.weights.collectives import ShardCollectives
    from tfdist.xla.scopes import outside_xla

    look_up = ShardCollectives.look_up

    def in_range(self, read_rows, layout, indices):
        with outside_xla(), tf.device("CPU:0"):
            zeros = indices % 1
            count = tf.size(zeros, indices.dtype)
            rows = tf.range(rank * count, (rank + 1) * count) % layout.rows
            replaced = zeros + tf.reshape(rows, tf.shape(zeros))
        replaced.set_shape(indices.shape)
        return look_up(self, read_rows, layout, replaced)

    ShardCollectives.look_up = in_range


if __name__ == "__main__":
    main(sys.argv[1])
