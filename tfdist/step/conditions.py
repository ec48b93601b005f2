"""Collectives inside `tf.cond`, as of an optimizer that is applied in some steps only.

Several replicas of a process are threads that must stop together at a collective, which they cannot
do inside their own branches. A single replica has no such limit, but all ranks must take the same
branch, or some would wait forever.
"""

import dataclasses
import functools
import threading
from collections.abc import Callable

import tensorflow as tf
from tensorflow.python.ops import cond_v2

from tfdist._compat.patches import Patch, patch
from tfdist.step.replicas import in_replica, step_context
from tfdist.xla.scopes import outside_xla


class _ReplicaState(threading.local):
    """The state of one replica, which is a thread."""

    def __init__(self) -> None:
        self.conditions: list[_Condition] = []


_thread = _ReplicaState()


@dataclasses.dataclass(eq=False)
class _Condition:
    """A `tf.cond` whose branches are being traced.

    `predicate` is an identity operation, so its input can still be replaced.
    """

    predicate: tf.Tensor
    is_agreed: bool = False


@patch(
    "The predicate of a `tf.cond` cannot be reached from its branches while they are traced.",
    targets={"tensorflow.python.ops.cond_v2": ["cond_v2"]},
)
def patch_cond(patch: Patch) -> None:
    """Records the open conditions of each replica."""
    original = cond_v2.cond_v2

    @functools.wraps(original)
    def cond(pred: tf.Tensor, *args: Callable[[], object], **kwargs: object) -> object:
        if (
            isinstance(pred, bool)
            or not in_replica()
            or step_context().group.active_world.num_local > 1
        ):
            return original(pred, *args, **kwargs)
        _thread.conditions.append(_Condition(tf.identity(pred)))
        try:
            return original(_thread.conditions[-1].predicate, *args, **kwargs)
        finally:
            _thread.conditions.pop()

    patch.set(cond_v2, "cond_v2", cond)


def agree_on_branches(step_graph: tf.Graph) -> bool:
    """Makes all ranks agree on the predicates of the branches that are being traced.

    Returns False if the current graph is not nested in `step_graph` by recorded conditions alone.
    """
    graph = tf.compat.v1.get_default_graph()
    conditions = _thread.conditions
    for condition in reversed(conditions):
        if getattr(graph, "outer_graph", None) is not condition.predicate.graph:
            return False
        graph = condition.predicate.graph
    if graph is not step_graph:
        return False
    for depth, condition in enumerate(conditions):
        if not condition.is_agreed:
            condition.is_agreed = True
            _thread.conditions = conditions[:depth]
            try:
                with condition.predicate.graph.as_default():
                    identity = condition.predicate.op
                    identity._update_input(0, _agreed(identity.inputs[0]))
            finally:
                _thread.conditions = conditions
    return True


def _agreed(predicate: tf.Tensor) -> tf.Tensor:
    """Returns the predicate, after asserting that it is equal on all ranks."""

    def count(strategy: tf.distribute.Strategy, votes: tf.Tensor) -> tf.Tensor:
        return strategy.extended.runner.all_reduce([[votes]])[0]

    vote = tf.cast(tf.reshape(predicate, []), tf.float32)
    votes = tf.distribute.get_replica_context().merge_call(
        count, args=(tf.stack([vote, 1 - vote]),)
    )
    message = (
        "All ranks must take the same branch of a tf.cond that applies gradients or "
        "communicates: compute its predicate from values that they share, such as a step counter "
        "or the result of all_reduce. Received: ranks for and against:"
    )
    with outside_xla():
        is_unanimous = tf.reduce_min(votes) == 0
        assertion = tf.raw_ops.Assert(condition=is_unanimous, data=[message, votes])
        with tf.control_dependencies([assertion]):
            return tf.identity(predicate)
