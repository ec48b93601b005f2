"""Runs an eager step on the whole batch: there is no graph to partition.

Every replica gets all samples. Replica 0 has the full share, and the others are treated as if they
had computed on a dummy, so that gradients, metrics and predictions count once.
"""

from __future__ import annotations

from collections.abc import Callable

import tensorflow as tf
from tensorflow.python.distribute import distribute_utils

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import all_copies, model_variables, unwrap
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.batches import is_batched
from tfdist.step.batch_division import of_replicas
from tfdist.step.batch_shard import BatchShard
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


def snapshot_state(model: keras.Model) -> Callable[[], None]:
    """Returns a function that undoes what a forward pass changes: statistics, seeds and metrics."""
    variables = [*model_variables(model), *vars(model).values()]
    for metric in model.metrics:
        variables += metric.variables
    values = []
    for variable in map(unwrap, variables):
        if isinstance(variable, tf.Variable) and not (variable.trainable and variable.shape.rank):
            values += [(copy, copy.read_value()) for copy in all_copies(variable)]

    def restore() -> None:
        for copy, value in values:
            tf.raw_ops.AssignVariableOp(resource=copy.handle, value=value)

    return restore
