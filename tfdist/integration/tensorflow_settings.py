"""Process-wide settings of TensorFlow."""

import functools
import os
import random
from collections.abc import Callable

import tensorflow as tf
from tensorflow.core.protobuf import config_pb2
from tensorflow.python.eager import context
from tensorflow.python.framework import random_seed
from tensorflow.python.ops import gen_nn_ops
from tensorflow.python.util._pywrap_util_port import IsMklEnabled

from tfdist._compat.model_code import has_user_code
from tfdist._compat.patches import Patch, patch
from tfdist.cluster.driver import expects_gpus
from tfdist.cluster.topology import has_cores_to_spare
from tfdist.cluster.world import World
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.compute_threads import usable_cores
from tfdist.comm.coordinator import Coordinator
from tfdist.data.randomness.one_process import patch_shuffle_seeds
from tfdist.data.randomness.unseeded import patch_dataset_functions
from tfdist.integration.random_seeds import patch_op_seeds
from tfdist.integration.saving import coordinate_checkpoint_saving
from tfdist.state import job_seeds
from tfdist.state.seeds import set_input_seed
from tfdist.step.replicas import in_replica, step_context


def prepare_tensorflow(processes: int) -> None:
    """Configures TensorFlow for a host with this many ranks.

    It has no effect once TensorFlow has initialized.
    """
    # The BFC allocator reuses freed memory; otherwise the kernel zeroes new pages for each large
    # tensor of each step.
    os.environ.setdefault("TF_CPU_ALLOCATOR_USE_BFC", "true")
    # The allocator's default limit of 64 GB would be too low for some jobs.
    all_mb = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") >> 20
    os.environ.setdefault("TF_CPU_BFC_MEM_LIMIT_IN_MB", str(all_mb))
    eager = context.context()
    if processes == 1 or eager._context_handle is not None:
        return
    _share_cores(processes)
    if not has_cores_to_spare(os.cpu_count() or 1, processes):
        # Idle threads would spin on a core that another rank computes on, which costs a fifth of a
        # small step.
        eager._config = _base_config()
        eager._config.experimental.disable_thread_spinning = True


def _share_cores(processes: int) -> None:
    """Limits the threads of one operation to this rank's share of the host's cores.

    Nothing changes if the rank has GPUs, or the user has set that number. The number of inter-op
    threads is never reduced: with only one, a Python function that calls TensorFlow may deadlock.
    """
    threading = tf.config.threading
    # The public getters list the GPUs, after which a script could not set CUDA_VISIBLE_DEVICES.
    is_set = (
        context.context()._intra_op_parallelism_threads
        or _base_config().intra_op_parallelism_threads
        or "TF_NUM_INTRAOP_THREADS" in os.environ
    )
    if not is_set and not expects_gpus(os.environ):
        share = max((os.cpu_count() or 1) // processes, 1)
        threading.set_intra_op_parallelism_threads(min(share, usable_cores()))


def _base_config() -> config_pb2.ConfigProto:
    return context.context()._config or config_pb2.ConfigProto()


def synchronize_process_settings(
    world: World, control: ControlPlane, coordinator: Coordinator, *, is_joining: bool = False
) -> None:
    """Makes arithmetic, shuffling and random state consistent across ranks.

    It also makes checkpoints atomic. This is a collective: every rank must call it.
    """
    if world.has_other_replicas:
        disable_arithmetic_optimizer()
        patch_op_seeds()
        patch_onednn_ops()
    is_unseeded = False
    if world.has_peers:
        coordinate_checkpoint_saving(control)
        # The states differ unless the script has seeded Python's generator.
        states = coordinator.gather("compare generators", hash(random.getstate()[1]))
        is_unseeded = len(set(states)) > 1 and context.global_seed() is None
    # A script may split its data at random: each rank would train on samples that another one
    # validates on.
    seeds = job_seeds.draw_seeds() if control.rank == 0 else job_seeds.own_seeds()
    if world.has_peers and not is_joining:  # such a worker gets the job's state later
        seeds = control.broadcast_bytes(seeds.encode()).decode()
    adopt_seeds(seeds, is_unseeded=is_unseeded, has_peers=world.has_peers)


def disable_arithmetic_optimizer() -> None:
    """Disables Grappler's arithmetic optimizer, unless the user has configured it.

    It orders operands differently in each process, so a norm may differ in the last bit and the
    ranks' weights drift apart.
    """
    # As in `_share_cores`, the public getter would list the GPUs.
    chosen = context.context()._optimizer_experimental_options.get("arithmetic_optimization")
    if chosen is None and not _base_config().graph_options.rewrite_options.arithmetic_optimization:
        tf.config.optimizer.set_experimental_options({"arithmetic_optimization": False})


def adopt_seeds(
    seeds: str, *, is_unseeded: bool, has_peers: bool, is_restart: bool = False
) -> None:
    """Seeds all ranks alike, unless the user has set the global seed.

    Ops with their own seed draw the same numbers as without a strategy. The arguments are those of
    `job_seeds.use_seeds`.
    """
    seed = job_seeds.use_seeds(seeds, is_unseeded=is_unseeded, is_restart=is_restart)
    set_input_seed(seed)
    if has_peers:
        patch_dataset_functions()
        if context.global_seed() is None:
            tf.random.set_seed(random_seed.DEFAULT_GRAPH_SEED)
            context.context()._rng = random.Random(seed)
    else:
        patch_shuffle_seeds()
    job_seeds.note_start()


@patch(
    "On an empty shard, oneDNN's convolutions return a wrong shape, and its max pooling gradient "
    "aborts the process.",
    targets={
        "tensorflow.python.ops.gen_nn_ops": [
            "conv2d",
            "conv3d",
            "depthwise_conv2d_native",
            "max_pool",
            "max_pool3d",
        ]
    },
)
def patch_onednn_ops(patch: Patch) -> None:
    """Keeps empty batches away from oneDNN's convolutions and max pooling.

    An empty shard is usually replaced by a dummy sample. But that does not happen in custom
    training loops, or if a layer filters the batch.
    """
    if not IsMklEnabled():
        return
    for name in ("conv2d", "conv3d", "depthwise_conv2d_native", "max_pool", "max_pool3d"):
        patch.set(gen_nn_ops, name, functools.partial(_with_padding, getattr(gen_nn_ops, name)))


def _may_be_empty(tensor: tf.Tensor) -> bool:
    """Returns whether a batch may be empty, and so needs padding.

    Padding is avoided where possible, since it keeps TensorFlow from fusing operations.
    """
    context = step_context()
    is_filled = context.shard is not None and context.shard.is_filled
    if is_filled and context.step is not None and not has_user_code(context.step.model):
        return False
    return not tensor.shape[0]


def _with_padding(
    op: Callable[..., tf.Tensor], input: tf.Tensor, *args: object, **kwargs: object
) -> tf.Tensor:
    """Pads an empty batch with one sample of zeros, and drops its result.

    Other batches are not copied.
    """
    if (
        not (in_replica() and tf.is_tensor(input) and input.shape.rank)
        or "GPU" in input.device
        or not _may_be_empty(input)
    ):
        return op(input, *args, **kwargs)
    count = tf.shape(input)[0]
    sample_rank = input.shape.rank - 1
    padded = tf.pad(
        input, tf.maximum(1 - count, 0) * tf.constant([[0, 1]] + [[0, 0]] * sample_rank)
    )
    # `ensure_shape` keeps oneDNN from fusing the padding with the op.
    output = op(tf.ensure_shape(padded, [None, *input.shape[1:]]), *args, **kwargs)
    unpadded = tf.slice(output, [0] + [0] * sample_rank, [count] + [-1] * sample_rank)
    return tf.ensure_shape(unpadded, [input.shape[0], *output.shape[1:]])
