"""The start-up check, which all-reduces known values before the first step."""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import tensorflow as tf
from tensorflow.python.distribute.values import PerReplica

from tfdist._compat.keras_version import keras
from tfdist.cluster.launch import COLLECTIVES
from tfdist.comm.backends.device.watchdog import start_watchdog
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.process_group import group_of, ProcessGroup
from tfdist.errors import CommunicationError, RankMismatchError
from tfdist.plans.buckets import DEFAULT_FUSION_BYTES

_NCCL_ERRORS = (tf.errors.InternalError, tf.errors.UnknownError)  # of TensorFlow, and of Horovod
_KNOWN = np.arange(1, 8)
# Small values keep a sum below 2^24, and so exact in float32 in any order, up to 370,000 replicas.
# The periods are coprime, so that no two replicas send the same.
_PERIODS = np.array([31, 29, 23, 19, 17, 13, 11])
_TIMES = (1, 2000)
_MAX_BUCKET_BYTES = 128 * 2**20
"""The size limit of the test bucket.

A larger one is not needed: NCCL's buffers depend on the algorithm that it chooses for a message,
not on the message's exact size.
"""


def check_reduction(strategy: tf.distribute.Strategy, model: keras.Model | None = None) -> None:
    """Checks the all-reduce of known gradients, under a short time limit on devices.

    This is a collective: every rank must call it.

    Args:
        strategy: The job's strategy.
        model: The model that will run, if it is known. Its weights determine the size of the test
            bucket.
    """
    group = group_of(strategy)
    world = group.global_world
    with starting_up(group.device, world.num_replicas, world.rank):
        if world.has_peers:
            _check_known_values(strategy)
        if "GPU" in group.device and world.has_other_replicas:
            length = group.all_reduce_max(_bucket_bytes(model) // 4, "size the start-up check")
            _send_full_bucket(group, strategy.extended.worker_devices, int(length), strategy)


def send_test_bucket(group: ProcessGroup) -> None:
    """Sends a bucket of the default size over NCCL, for ranks with one GPU and no strategy.

    This is a collective: every rank must call it.
    """
    world = group.global_world
    if "GPU" in group.device and world.has_peers:
        with starting_up(group.device, world.num_replicas, world.rank):
            _send_full_bucket(group, [group.device], DEFAULT_FUSION_BYTES // 4, None)


@contextlib.contextmanager
def starting_up(device: str, num_devices: int, rank: int) -> Iterator[None]:
    """Gives a job's first collectives a short time limit, and explains the errors of NCCL.

    Args:
        device: The device that sends the collectives; empty if they go through host memory.
        num_devices: The number of devices of all ranks.
        rank: This process's rank.
    """
    try:
        with start_watchdog().starting_up(num_devices) if device else contextlib.nullcontext():
            yield
    except _NCCL_ERRORS as error:
        if "GPU" not in device:
            raise
        raise CommunicationError(
            "NCCL has failed to connect the GPUs. Run with NCCL_DEBUG=INFO to see why. One usual "
            "cause is that cgroups hide a host's other GPUs from each rank, as with `srun "
            "--gpus-per-task`: use `--gpus-per-node` instead. The other is that two ranks have "
            "MIG slices of one card: give each a whole GPU. If NCCL is out of memory, leave it "
            f"more with TF_DEVICE_MIN_SYS_MEMORY_IN_MB=4096. {COLLECTIVES}=host does without "
            "TensorFlow's NCCL, and is slower.",
            cause=error.message,
            rank=rank,
        ) from error


def _known_values(replicas: range) -> np.ndarray:
    """Returns the row that each of some replicas sends."""
    return (_KNOWN * (np.array(replicas)[:, None] % _PERIODS + 1)).astype(np.float32)


def _check_known_values(strategy: tf.distribute.Strategy) -> None:
    """Checks the paths for small and for large tensors."""
    world = strategy.extended.group.global_world
    sent = _known_values(range(world.num_replicas))

    def known(times: int) -> PerReplica:
        copies = []
        for replica, device in enumerate(strategy.extended.worker_devices, world.first_replica):
            with tf.device(device):
                copies.append(tf.identity(np.tile(sent[replica], times)))
        return PerReplica(copies)

    def reduce() -> list[object]:
        return [strategy.extended.reduce_to("SUM", value, value) for value in map(known, _TIMES)]

    expected = sent.sum(0, np.float64)
    received = []
    for total in _traced(strategy, reduce)():
        received.extend(strategy.experimental_local_results(total))

    for result in received:
        rows = np.reshape(result, [-1, len(_KNOWN)])
        if not (rows == expected).all():
            message = (
                f"A test all-reduce did not return {expected}: the backend is faulty in {strategy}."
            )
            raise RankMismatchError(
                message, result=rows[(rows != expected).any(1)][0].tolist(), rank=strategy._rank
            )


def _bucket_bytes(model: keras.Model | None) -> int:
    """Returns a bound on a model's buckets, or the default size if its weights are unknown."""
    weights = model.trainable_weights if model is not None and model.built else []
    total_bytes = sum(4 * math.prod(weight.shape) for weight in weights)
    return min(total_bytes or DEFAULT_FUSION_BYTES, _MAX_BUCKET_BYTES)


def _send_full_bucket(
    group: ProcessGroup,
    devices: Sequence[str],
    length: int,
    strategy: tf.distribute.Strategy | None,
) -> None:
    """Makes each NCCL communicator allocate its buffers, before activations fill the GPU.

    NCCL allocates them when it first uses an algorithm, from the memory that TensorFlow has left.
    """
    rank = group.global_world.rank

    def send(one: tf.Tensor) -> list[tf.Tensor]:
        copies = []
        for device in devices:
            with tf.device(device):
                copies.append(tf.fill([length], one))
        with tf.device(group.device):
            (total,) = group.all_reduce([copies])
            means = [total[-1] / group.global_world.num_replicas]
            if len(copies) > 1 and group.global_world.has_peers:
                # Compression and sharding first sum over the GPUs of this process.
                with tf.control_dependencies(means):
                    means.append(group.sum_locally([copies])[0][-1] / len(copies))
            for subgroup in group.device_subgroups:
                # One bucket at a time is in memory.
                with tf.control_dependencies(means[-1:]):
                    means.append(_send_in_subgroup(group, subgroup, length, one))
        return means

    try:
        # Grappler would store a constant bucket in the graph.
        means = np.array(_traced(strategy, send, tf.TensorSpec([]))(tf.constant(1.0)))
    except _NCCL_ERRORS as error:
        raise CommunicationError(
            "NCCL has failed to send a test bucket. Run with NCCL_DEBUG=INFO to see why. If it is "
            "out of memory, leave it more with TF_DEVICE_MIN_SYS_MEMORY_IN_MB=4096.",
            bucket_bytes=4 * length,
            rank=rank,
        ) from error
    if not np.allclose(means, 1):
        raise RankMismatchError(
            "A test all-reduce of a full bucket of ones is wrong: NCCL is faulty.",
            means=means.tolist(),
            rank=rank,
        )


def _send_in_subgroup(
    group: ProcessGroup, subgroup: Subgroup, length: int, one: tf.Tensor
) -> tf.Tensor:
    """Runs each kind of collective on ones, and returns a mean of the results."""
    ones = tf.fill([-(-length // subgroup.size) * subgroup.size], one)
    total = group.in_order(functools.partial(subgroup.all_reduce, ones))
    # Ones again, if the sum is right: a sum of sums would be rounded beyond 4,096 ranks.
    ones = total - (subgroup.size - 1)
    shard = group.in_order(functools.partial(subgroup.reduce_scatter, ones))
    gathered = group.in_order(functools.partial(subgroup.all_gather, shard))
    return gathered[-1] / subgroup.size


def _traced(
    strategy: tf.distribute.Strategy | None,
    function: Callable[..., list[object]],
    *specs: tf.TensorSpec,
) -> Callable[..., list[object]]:
    # Without `get_concrete_function`, TensorFlow warns that each strategy retraces the function.
    with strategy.scope() if strategy is not None else contextlib.nullcontext():
        return tf.function(function, autograph=False).get_concrete_function(*specs)
