"""One line that distributes a whole program."""

import ctypes
import dataclasses
import functools

import tensorflow as tf

from tfdist._compat.patches import Patch, patch
from tfdist.attached import Field, Record
from tfdist.comm.process_group import is_ours
from tfdist.integration.outside.other_strategies import leftover_strategy_error
from tfdist.strategy.hierarchical import HierarchicalStrategy
from tfdist.strategy.options import Options, with_arguments_of


class _StrategyInfo(Record):
    """The options with which `distribute` has created a strategy."""

    options = Field[Options | None](None)


@with_arguments_of(Options)
def distribute(options: Options) -> HierarchicalStrategy:
    """Distributes all Keras models that the program creates from here on.

    Call it before creating the model and the dataset. No scope is needed, and nothing else changes:
    `fit`, `evaluate` and `predict` print on rank 0 only, unless you pass `verbose`.

    Repeating the call, as when a notebook cell is run twice, returns the same strategy. To return
    to single-process training, call `tf.distribute.experimental_set_strategy(None)`. Like all
    strategy state, it applies to the calling thread.

    It takes the arguments of `HierarchicalStrategy`.

    Returns:
        The `HierarchicalStrategy`.

    Raises:
        LaunchError: If TensorFlow or Keras is too old.
        UsageError: If it is called inside the scope of one of TensorFlow's strategies.
        RuntimeError: If it is called inside the scope of a `HierarchicalStrategy`.

    Example:
        >>> strategy = tfdist.distribute()
        >>> model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
        >>> model.compile("sgd", "mse")
        >>> history = model.fit(np.ones((8, 1)), np.ones((8, 1)), batch_size=4, verbose=0)
        >>> model.distribute_strategy is strategy
        True
        >>> tf.distribute.experimental_set_strategy(None)
    """
    current = tf.distribute.get_strategy()
    if _StrategyInfo(current).options == options:
        return current
    # The new strategy's own variables must not belong to the previous one.
    try:
        tf.distribute.experimental_set_strategy(None)
    except RuntimeError:
        if is_ours(current):
            raise
        raise leftover_strategy_error(current) from None
    arguments = {field.name: getattr(options, field.name) for field in dataclasses.fields(options)}
    strategy = HierarchicalStrategy(**arguments)
    _StrategyInfo(strategy).options = options
    _set_strategy(strategy)
    _patch_reset_graph()
    return strategy


def _set_strategy(strategy: tf.distribute.Strategy) -> None:
    tf.distribute.experimental_set_strategy(strategy)
    # When this thread ends, or another one forks, Python frees the scope, and TensorFlow prints a
    # traceback as it fails to close it. So the scope is never freed.
    scope = tf.compat.v1.get_default_graph()._global_distribute_strategy_scope
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(scope))


@patch(
    "Keras's `clear_session` starts a new graph, with which TensorFlow forgets the strategy.",
    targets={
        "tf.compat.v1": ["reset_default_graph"],
        "tf.compat.v2.compat.v1": ["reset_default_graph"],
    },
)
def _patch_reset_graph(patch: Patch) -> None:
    reset = tf.compat.v1.reset_default_graph

    @functools.wraps(reset)
    def reset_and_set_again() -> None:
        current = tf.distribute.get_strategy()
        reset()
        if _StrategyInfo.options.is_set(current):
            _set_strategy(current)

    # Keras 3 calls `reset_default_graph` through the first module, Keras 2 through the second.
    for module in (tf.compat.v1, tf.compat.v2.compat.v1):
        patch.set(module, "reset_default_graph", reset_and_set_again)
