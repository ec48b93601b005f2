"""Divides the batch of a step among the replicas, and counts their samples."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import tensorflow as tf
from tensorflow.python.distribute import distribute_utils

from tfdist._compat.calls import current_call, is_running, passes_whole_batch
from tfdist.comm.gather import Samples
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.batches import count_samples, take_shard
from tfdist.data.checks.fingerprint import fingerprint_of, numbered, with_norm
from tfdist.data.elastic.local_shards import LocalShards
from tfdist.data.tracker import InputTracker
from tfdist.step.batch_shard import BatchShard
from tfdist.step.components import SyncPolicy
from tfdist.step.step import Batch, Step
from tfdist.xla.scopes import compiled_devices, is_compiled_for_gpus


def shard_batch(
    batch: Batch, group: ProcessGroup, sync: SyncPolicy, inputs: InputTracker, *, checks_input: bool
) -> Batch:
    """Gives each replica its shard of a batch, unless the input pipeline has already done so."""
    if batch and isinstance(batch[0], LocalShards):
        return (batch[0].distributed(), *batch[1:])
    call = current_call()
    is_client = group.in_local_step and sync.has_client_data
    if not (batch and (passes_whole_batch(call) or is_client or inputs.reads_global_batches(call))):
        return batch
    return shard_global_batch(batch, group, checks_input=checks_input, is_client=is_client)


def shard_global_batch(
    batch: Batch, group: ProcessGroup, *, checks_input: bool, is_client: bool = False
) -> Batch:
    """Gives each local replica its shard of a batch that all ranks, or one client, have in full."""
    batch = tf.nest.map_structure(
        lambda value: tf.convert_to_tensor(value) if isinstance(value, np.ndarray) else value, batch
    )
    with tf.device("CPU:0"):  # or the first GPU would get the samples of all ranks
        if not is_client and checks_input:
            tensors = tf.nest.map_structure(lambda x: x if isinstance(x, Samples) else None, batch)
            group.record_fingerprint(with_norm(numbered(fingerprint_of(tensors), 1), tensors))
        # A client's batch is this rank's alone, also where ranks may change.
        world = group.active_world
        shards: Sequence[int | tf.Tensor]
        num_replicas: int | tf.Tensor
        if is_client:
            shards = world.parts
            num_replicas = world.num_replicas
        else:
            shards, num_replicas = group.local_shards()
        return distribute_utils.regroup(
            tuple(take_shard(batch, shard, num_replicas) for shard in shards)
        )


def count_shards(step: Step, arguments: object, group: ProcessGroup, sync: SyncPolicy) -> None:
    """Stores each local replica's share of the global batch in `step`.

    This is a collective: every rank of the active world must call it.
    """
    world = group.active_world
    counts = list(map(count_samples, of_replicas(arguments, group)))
    is_known = None not in counts
    with tf.device("CPU:0"):  # on a GPU, the barrier would have to wait for a copy of the number
        total = tf.add_n(counts) if is_known else tf.constant(0, tf.int64)
        if world.has_peers:
            # `predict` reads all batches of an execution first.
            is_last_read = is_running() and not step.is_prediction
            total = group.step_barrier(
                step.enter_barrier, total, is_last_read=is_last_read, comparison=step.comparison
            )
        # A pipeline records its samples itself.
        if group.in_local_step and not hasattr(step.model, "tfdist_features"):
            sync.record_samples(total if is_known else 1)

        step.samples = total if is_known else None
        step.counts = counts if is_known else None
        may_differ = is_known and (world.has_peers or not _are_equal_constants(counts))
        if may_differ and not step.is_asynchronous:
            replicas = zip(counts, step.are_nonempty, _compiled_gpus(len(counts)), strict=True)
            step.shards = [
                BatchShard.create(world.num_replicas, count, total, nonempty, gpu)
                for count, nonempty, gpu in replicas
            ]


def _compiled_gpus(num_local: int) -> Sequence[str | None]:
    """Returns the GPU of each local replica in a compiled step; None if it has no single one."""
    devices = compiled_devices()
    if is_compiled_for_gpus() and len(devices) == num_local:
        return devices
    return [None] * num_local


def of_replicas(values: object, group: ProcessGroup) -> list[object]:
    """Splits distributed values into one structure per local replica."""
    return [
        distribute_utils.select_replica(index, values)
        for index in range(group.active_world.num_local)
    ]


def _are_equal_constants(counts: list[tf.Tensor]) -> bool:
    sizes = {None if size is None else int(size) for size in map(tf.get_static_value, counts)}
    return len(sizes) == 1 and None not in sizes
