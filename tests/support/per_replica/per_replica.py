"""Makes the steps of these tests run per replica, where `tfdist.per_replica` analyzes them."""

import functools
from unittest import mock

import tensorflow as tf

from tests.support import steps

logged = functools.partial(steps.logged, name="tfdist.step.notices")


def without_partitioning():
    """Returns a context in which all traced steps run per replica."""
    return mock.patch("tfdist.step.global_batch.partitioning.Partitioning.plan", return_value=None)


def train_heads(losses, *args, **kwargs):
    """Trains as `steps.train_heads` does, with a step that asks about its replica."""

    def for_replicas(loss, *arguments):
        assert tf.distribute.get_replica_context().replica_id_in_sync_group is not None
        return loss(*arguments)

    assert steps.replicas() > 0  # an eager step is recognized by this
    wrapped = {name: functools.partial(for_replicas, loss) for name, loss in losses.items()}
    return steps.train_heads(wrapped, *args, **kwargs)
