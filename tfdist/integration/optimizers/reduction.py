"""How an optimizer's replicas enter the exchange phase of the step."""

from collections.abc import Sequence

import tensorflow as tf
from tensorflow.python.distribute import cross_device_ops

from tfdist._compat.calls import current_call
from tfdist._compat.variables import unwrap
from tfdist.comm.tensors import Gradient
from tfdist.step.components import Pairs
from tfdist.step.runner import runner_of


def all_reduce_gradients(gradients: Sequence[Gradient], variables: Sequence[tf.Variable]) -> list[Gradient]:
    """All-reduces gradients; called in each replica. The variables tell a strategy that these are gradients."""
    return list(tf.distribute.get_replica_context().merge_call(_all_reduce, args=(_pairs(gradients, variables),)))


def reduce_to_owners(gradients: Sequence[Gradient], variables: Sequence[tf.Variable]) -> list[Gradient]:
    """The same, with zeros for the variables that other ranks update."""

    def reduce(strategy: tf.distribute.Strategy, pairs: Pairs) -> list[Gradient]:
        found = zip(exchange_to_owners(strategy, pairs), pairs, strict=True)
        return [tf.zeros_like(strategy.experimental_local_results(own)[0]) if total is None else total for total, (own, _) in found]

    return list(tf.distribute.get_replica_context().merge_call(reduce, args=(_pairs(gradients, variables),)))


def exchange_to_owners(strategy: tf.distribute.Strategy, pairs: Pairs) -> list[Gradient | None]:
    """The same across replicas, with None in place of zeros. In a custom training loop every rank updates all variables."""
    runner = runner_of(strategy)
    if current_call() is None or not runner.updater.is_partitioned:
        return _all_reduce(strategy, pairs)
    found = zip(runner.exchange(pairs, to_owners=True), pairs, strict=True)
    return [
        None if total is None else cross_device_ops.simple_broadcast(total, to, always_mirrored=True) for total, (_, to) in found
    ]


def _all_reduce(strategy: tf.distribute.Strategy, pairs: Pairs) -> list[Gradient]:
    return strategy.extended.batch_reduce_to(tf.distribute.ReduceOp.SUM, pairs)


def _pairs(gradients: Sequence[Gradient], variables: Sequence[tf.Variable]) -> Pairs:
    return [(gradient, unwrap(variable)) for gradient, variable in zip(gradients, variables, strict=True)]
