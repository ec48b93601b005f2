"""Explains what to delete from a script that still uses one of TensorFlow's strategies."""

import functools

import tensorflow as tf
from tensorflow.python.distribute import collective_all_reduce_strategy, distribute_lib

from tfdist._compat.patches import Patch, patch
from tfdist.comm.process_group import is_ours
from tfdist.errors import UsageError

_MULTI_WORKER = "MultiWorkerMirroredStrategy"


def leftover_strategy_error(strategy: tf.distribute.Strategy) -> UsageError:
    """Returns the error for a strategy that is used together with ours."""
    name = type(strategy).__name__
    if name == "CollectiveAllReduceStrategy":  # Scripts know the class by its exported name.
        name = _MULTI_WORKER
    return UsageError(
        f"tfdist replaces {name}, and the two cannot be combined. Delete `{name}(...)` and its "
        "`with strategy.scope():` line. If the script uses the strategy elsewhere, write "
        "`strategy = tfdist.distribute()`.",
        strategy=name,
    )


@patch(
    "TensorFlow's errors for mixed strategies do not say which one to delete.",
    targets={
        "tensorflow.python.distribute.distribute_lib": [
            "_wrong_strategy_scope",
            "_assert_strategy",
        ],
        "tensorflow.python.distribute.collective_all_reduce_strategy.CollectiveAllReduceStrategy": [
            "__init__"
        ],
    },
)
def patch_mixed_strategies(patch: Patch) -> None:
    """Raises a `UsageError` where TensorFlow would refuse another strategy beside ours."""
    raise_wrong_scope = distribute_lib._wrong_strategy_scope
    assert_strategy = distribute_lib._assert_strategy
    multi_worker = collective_all_reduce_strategy.CollectiveAllReduceStrategy
    create = multi_worker.__init__

    def explain_wrong_scope(strategy: tf.distribute.Strategy, context: object) -> None:
        _check_not_mixed(strategy)
        if _was_replaced(strategy):
            raise UsageError(
                "This belongs to another tfdist strategy than the current one. Use it after "
                "`tf.distribute.experimental_set_strategy(None)`, or outside of the current scope."
            )
        raise_wrong_scope(strategy, context)

    def explain_and_assert(strategy: tf.distribute.Strategy) -> None:
        try:
            assert_strategy(strategy)
        except RuntimeError:
            _check_not_mixed(strategy)
            # The weights of a model from before a second `distribute()` must stay readable.
            if not (_was_replaced(strategy) and tf.executing_eagerly()):
                raise

    @functools.wraps(create)
    def create_or_explain(self: tf.distribute.Strategy, *args: object, **kwargs: object) -> None:
        try:
            create(self, *args, **kwargs)
        except RuntimeError as error:
            # The other strategy cannot start its cluster once ours has initialized TensorFlow.
            if is_ours(tf.distribute.get_strategy()):
                raise leftover_strategy_error(self) from error
            raise

    patch.set(distribute_lib, "_wrong_strategy_scope", explain_wrong_scope)
    patch.set(distribute_lib, "_assert_strategy", explain_and_assert)
    patch.set(multi_worker, "__init__", create_or_explain)


def _was_replaced(strategy: tf.distribute.Strategy) -> bool:
    in_replica = tf.distribute.get_replica_context() is not None
    return is_ours(strategy) and is_ours(tf.distribute.get_strategy()) and not in_replica


def _check_not_mixed(strategy: tf.distribute.Strategy) -> None:
    current = tf.distribute.get_strategy()
    if is_ours(current) == is_ours(strategy):
        return
    other = strategy if is_ours(current) else current
    if other is not distribute_lib._get_default_replica_mode().strategy:
        raise leftover_strategy_error(other) from None
