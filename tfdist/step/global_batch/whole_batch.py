"""Runs an eager step on the whole batch: there is no graph to partition.

Every replica gets all samples. Replica 0 has the full share, and the others are treated as if they
had computed on a dummy, so that gradients, metrics and predictions count once.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import tensorflow as tf
from tensorflow.python.distribute import distribute_utils

from tfdist.comm.process_group import ProcessGroup
from tfdist.data.batches import is_batched
from tfdist.step.batch_division import of_replicas
from tfdist.step.batch_shard import BatchShard
from tfdist.step.global_batch.local_constants import checking_eagerly, LocalConstants
from tfdist.step.global_batch.replica_api import with_whole_batch
from tfdist.step.step import Batch, Step


def gather_batch(step: Step, shards: Batch, group: ProcessGroup) -> Batch:
    """Returns the global batch, after the step's barrier has counted it.

    This is a collective: every rank must call it.
    """

    def gathered(*copies: object) -> object:
        return group.all_gather_samples(copies) if is_batched(copies[0]) else copies[0]

    batch = tf.nest.map_structure(gathered, *of_replicas(shards, group))
    world = group.active_world
    step.counts = []
    step.shards = []
    for index in world.parts:
        count = step.samples if index == 0 else tf.zeros([], tf.int64)
        shard = BatchShard.create(world.num_replicas, count, step.samples, index == 0)
        shard.expect_dummy(tf.constant(index != 0), is_certain=True)
        step.counts.append(count)
        step.shards.append(shard)
    return distribute_utils.regroup((batch,) * world.num_local)


def as_only_replica(
    fn: Callable[..., object], constants: Callable[[], LocalConstants] | None
) -> Callable[..., object]:
    """Wraps a replica's function, so that the replica API answers it as in one process."""

    def run(*args: object, **kwargs: object) -> object:
        checking = checking_eagerly(constants) if constants else contextlib.nullcontext()
        with with_whole_batch(True), checking:
            return fn(*args, **kwargs)

    return run
