"""Helpers that fake hosts, and sum gradients over replicas."""

import socket

import tensorflow as tf

from tests.support.rank import this_rank
from tfdist.integration.optimizers.reduction import all_reduce_gradients


def place_ranks(monkeypatch, per_host):
    """Fakes hosts with `per_host` ranks each."""
    rank = this_rank()
    monkeypatch.setattr(socket, "gethostname", lambda: f"host{rank // per_host}")


def sum_over_replicas(strategy, gradients, steps=1, exactly=False):
    """What an optimizer gets: the sum over replicas of each replica's gradients, for some steps."""
    return traced_sum(strategy, [gradient.shape[1:] for gradient in gradients], exactly)(
        gradients, steps
    )


def traced_sum(strategy, shapes, exactly=False):
    """`sum_over_replicas` as a function of gradients and steps, which is traced once."""
    if [variable.shape for variable in getattr(strategy, "summed", [])] != shapes:
        with strategy.scope():
            strategy.summed = [tf.Variable(tf.zeros(shape)) for shape in shapes]
    variables = strategy.summed

    def replica(gradients):
        context = tf.distribute.get_replica_context()
        mine = [tf.gather(gradient, context.replica_id_in_sync_group) for gradient in gradients]
        return context.all_reduce("SUM", mine) if exactly else all_reduce_gradients(mine, variables)

    traced = tf.function(lambda gradients: strategy.run(replica, args=(gradients,)))

    def run(gradients, steps=1):
        return [
            [strategy.experimental_local_results(total)[-1].numpy() for total in traced(gradients)]
            for _ in range(steps)
        ]

    return run


def reducer_state_of(strategy):
    """The reducer state of `sum_over_replicas`."""
    state = strategy.extended.runner.compression_state.current(strategy.summed[0])
    return {name: variable.value.numpy() for name, variable in state.variables.items()}
