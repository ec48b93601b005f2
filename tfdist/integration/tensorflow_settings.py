"""What a strategy sets for the whole process."""

import functools
import os
import random
import secrets
from typing import Any

import tensorflow as tf
from tensorflow.core.protobuf import config_pb2
from tensorflow.python.checkpoint import checkpoint
from tensorflow.python.eager import context
from tensorflow.python.framework import random_seed
from tensorflow.python.ops import gen_nn_ops
from tensorflow.python.util._pywrap_util_port import IsMklEnabled

from tfdist.cluster.topology import has_cores_to_spare
from tfdist.cluster.world import World
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.coordinator import Coordinator
from tfdist.integration.random_seeds import seed_offset
from tfdist.integration.saving import is_local, write_and_move
from tfdist.state.random_states import random_state, set_random_state
from tfdist.step.replicas import in_replica


def prepare_tensorflow(processes: int) -> None:
    """Sets what TensorFlow looks at when it begins to work; later it does nothing. So many processes of a job are on this host."""
    # It keeps the memory that it frees, unless the user has chosen: else the kernel clears new pages for each large tensor of each
    # step. TensorFlow's own limit of 64 GB would be too low for some.
    os.environ.setdefault("TF_CPU_ALLOCATOR_USE_BFC", "true")
    all_mb = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") >> 20
    os.environ.setdefault("TF_CPU_BFC_MEM_LIMIT_IN_MB", str(all_mb))
    if processes == 1 or has_cores_to_spare(os.cpu_count() or 1, processes):
        return
    here = context.context()
    if here._context_handle is None:
        # Threads without work would ask for it for a while, on a core on which another rank computes: a fifth of small steps.
        here._config = here._config or config_pb2.ConfigProto()
        here._config.experimental.disable_thread_spinning = True


def synchronize_process_settings(world: World, control: ControlPlane, coordinator: Coordinator) -> None:
    """Lets all ranks compute, shuffle and draw alike, and write files that others may read."""
    if world.has_other_replicas:
        keep_order_of_arithmetic()
        draw_by_replica()
        keep_empty_batches_from_onednn()
    if world.has_peers:
        write_checkpoints_whole()
        share_seed(coordinator.gather("share a seed", secrets.randbits(31))[0])
        # A script may divide its data by them: each rank would train on rows that another one validates on.
        set_random_state(control.broadcast_array(random_state()))


def keep_order_of_arithmetic() -> None:
    """Turns off TensorFlow's rewriting of arithmetic, unless the user has chosen.

    It groups operands in another order in each process, for the same graph. So a norm, or a rate for each layer, may differ in the
    last bit from rank to rank, and the weights drift apart.
    """
    if "arithmetic_optimization" not in tf.config.optimizer.get_experimental_options():
        tf.config.optimizer.set_experimental_options({"arithmetic_optimization": False})


def share_seed(seed: int) -> None:
    """Lets all ranks shuffle alike, unless the user has set TensorFlow's global seed.

    What has a seed of its own gives what it gives without a strategy: TensorFlow takes this global seed for it, if none is set.
    """
    if context.global_seed() is None:
        tf.random.set_seed(random_seed.DEFAULT_GRAPH_SEED)
        context.context()._rng = random.Random(seed)  # from which come the seeds of what has none


@functools.cache
def draw_by_replica() -> None:
    """Lets each replica draw numbers of its own by `tf.random`, where ranks share the seed; more calls do nothing."""
    original = random_seed.get_seed

    def get_seed(op_seed: int | None) -> tuple[int | None, int | None]:
        first, second = original(op_seed)
        return (first if first is None or not seed_offset() else (first + seed_offset()) % 2**31, second)

    random_seed.get_seed = get_seed


@functools.cache
def write_checkpoints_whole() -> None:
    """Makes a checkpoint's files appear when they are whole; more calls do nothing.

    `tf.train.Checkpoint` and `CheckpointManager` write on all ranks, as scripts have it. In one folder, each rank would move the
    others' unfinished files.
    """
    save = checkpoint.TrackableSaver.save

    def save_whole(self: Any, file_prefix: Any, *args: Any, **kwargs: Any) -> Any:
        if not is_local(file_prefix) or not tf.executing_eagerly():
            return save(self, file_prefix, *args, **kwargs)
        write_and_move(str(file_prefix), lambda path: save(self, path, *args, **kwargs))
        return tf.constant(str(file_prefix))

    checkpoint.TrackableSaver.save = save_whole


@functools.cache
def keep_empty_batches_from_onednn() -> None:
    """On a replica without rows, oneDNN's convolutions return a wrong shape, and its gradient of max pooling aborts the process."""
    for name in ("conv2d", "conv3d", "depthwise_conv2d_native", "max_pool", "max_pool3d") if IsMklEnabled() else ():
        setattr(gen_nn_ops, name, functools.partial(_with_a_row, getattr(gen_nn_ops, name)))


def _with_a_row(op: Any, input: Any, *args: Any, **kwargs: Any) -> Any:
    """Adds a row of zeros where there is none, and drops its result. Where there are rows, nothing is copied."""
    if not (in_replica() and tf.is_tensor(input) and input.shape.rank) or input.shape[0] or "GPU" in input.device:
        return op(input, *args, **kwargs)
    rows, others = tf.shape(input)[0], input.shape.rank - 1
    padded = tf.pad(input, tf.maximum(1 - rows, 0) * tf.constant([[0, 1]] + [[0, 0]] * others))
    found = op(tf.ensure_shape(padded, [None, *input.shape[1:]]), *args, **kwargs)  # or oneDNN would make one op of both
    return tf.ensure_shape(tf.slice(found, [0] + [0] * others, [rows] + [-1] * others), [input.shape[0], *found.shape[1:]])
