"""Runs an eager step on the whole batch: there is no graph to partition.

Every replica gets all samples. Replica 0 has the full share, and the others are treated as if they
had computed on a dummy, so that gradients, metrics and predictions count once.
"""

import tensorflow as tf
from tensorflow.python.distribute import distribute_utils

from tfdist.comm.process_group import ProcessGroup
from tfdist.data.batches import is_batched
from tfdist.step.analysis.tracing import Batch
from tfdist.step.batch_division import of_replicas
from tfdist.step.batch_shard import BatchShard
from tfdist.step.step import Step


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
