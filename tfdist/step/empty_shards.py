"""Runs a replica whose shard is empty on a dummy sample, which counts for nothing.

The replica's sample count and share stay 0. What it computes is discarded wherever it would leave
the replica:

```
sums: gradients, statistics, counts    zeroed by `StepContext.weighted` and `BatchShard.mask_dummy`
gathers and predictions                cut to no rows by `BatchShard.drop_dummy`
metrics and moving statistics          not written, or averaged with weight 0
```
"""

from collections.abc import Callable, Mapping

import tensorflow as tf
from tensorflow.python.distribute import distribute_utils

from tfdist._compat.calls import current_call
from tfdist._compat.model_code import has_user_code
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.batches import static_count
from tfdist.data.datasets.per_rank import is_per_rank
from tfdist.data.dummy_samples import can_copy, DummySamples, is_numeric
from tfdist.step.batch_division import of_replicas
from tfdist.step.context import StepContext
from tfdist.step.step import Batch, Step
from tfdist.xla.scopes import outside_xla


def may_need_dummies(step: Step, batch: Batch, group: ProcessGroup) -> bool:
    """Returns whether static shapes allow that this rank sends or needs a dummy sample."""
    if not step.is_keras_step:  # a custom training loop combines the replicas' results itself
        return False
    # A pipeline fills its own micro-batches.
    if group.in_local_step and hasattr(step.model, "tfdist_features"):
        return False
    call = current_call()
    if call is not None and is_per_rank(call.arguments.get("x")) and has_user_code(call.model):
        # Such batches are never divided, so their rows may belong together, as pairs or the nodes
        # of a graph do.
        return False
    shards = of_replicas(batch, group)
    counts = [static_count(shard) or 0 for shard in shards]
    world = group.active_world
    may_grow = world.is_elastic and world.has_peers
    is_full = all(counts) and sum(counts) >= world.num_replicas and not may_grow
    # A full local step keeps a sample for later ones, in which no other rank can send any.
    if is_full and not group.in_local_step:
        return False
    return can_copy(shards[0])


def fill_empty_shards(
    step: Step, batch: Batch, group: ProcessGroup, dummies: DummySamples
) -> Batch:
    """Replaces each empty shard by a dummy sample, after the samples have been counted."""
    is_local = group.in_local_step
    if step.counts is None or (step.shards is None and not is_local):
        return batch
    shards = of_replicas(batch, group)
    devices = tf.distribute.get_strategy().extended.worker_devices
    with outside_xla(), tf.device("CPU:0"):
        are_empty = [tf.equal(count, 0) for count in step.counts]
        is_needed = tf.reduce_any(are_empty)
        is_short = False
        if is_local:
            is_needed |= dummies.lacks_sample(step.model, shards[0])
        elif group.active_world.has_peers:
            is_short = tf.less(step.samples, group.local_shards()[1])
        received = dummies.broadcast(shards[0], devices[0], to_ranks=is_short, to_devices=is_needed)
    for replica, shard in enumerate(step.shards or ()):
        if shard.has_samples is not True:
            # A local step may well have no sample to copy, and an invented one may be invalid.
            may_invent = is_numeric(shards[replica]) and not is_local
            shard.expect_dummy(are_empty[replica], is_certain=may_invent)
            shards[replica] = dummies.fill(
                shards[replica],
                devices[replica],
                are_empty[replica],
                received,
                may_invent=may_invent,
            )
    return distribute_utils.regroup(tuple(shards))


def without_dummy_outputs(
    fn: Callable[..., object], step: Step, context: StepContext
) -> Callable[..., object]:
    """Wraps a replica's function to discard the prediction and summed loss of a dummy sample."""

    def run(*args: object, **kwargs: object) -> object:
        outputs = fn(*args, **kwargs)
        if step.is_prediction:
            return tf.nest.map_structure(context.drop_dummy, outputs)
        if step.averages or not isinstance(outputs, Mapping):
            return outputs
        losses = {
            name: context.mask_dummy(value)
            for name, value in outputs.items()
            if id(value) in map(id, step.losses)
        }
        step.losses += losses.values()
        return {**outputs, **losses} if losses else outputs

    return run
