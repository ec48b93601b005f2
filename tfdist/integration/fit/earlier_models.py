"""Distributes the weights of layers that were built before the strategy, as in an earlier cell."""

from __future__ import annotations

import tensorflow as tf
from tensorflow.python.ops import resource_variable_ops

from tfdist._compat.behavior import keras_behavior
from tfdist._compat.calls import is_compiled_outside
from tfdist._compat.keras_version import keras
from tfdist._compat.variables import unwrap
from tfdist.comm.process_group import is_ours
from tfdist.errors import UnsupportedError
from tfdist.integration.fit.unwrapped_model import check_distributed
from tfdist.step.runner import runner_of

_COMPILE_AGAIN = "Call `compile` after `tfdist.distribute()`, with a new optimizer"


def check_same_strategy(model: keras.Model) -> None:
    """Refuses a model of an earlier call of `distribute`, whose strategy has been replaced."""
    current = tf.distribute.get_strategy()
    own = model.distribute_strategy
    if is_ours(current) and is_ours(own) and own is not current:
        raise foreign_variable_error(model.name)


def foreign_variable_error(name: str) -> UnsupportedError:
    """Returns the error for a model or variable that belongs to another strategy, or to none."""
    return UnsupportedError(
        "This model or weight was created before the latest call of `tfdist.distribute()`, or "
        "outside of the strategy's scope. Create the model again after that call; to keep its "
        "weights, use `new.set_weights(old.get_weights())`.",
        name=name,
    )


def adopt_earlier_layers(model: keras.Model) -> None:
    """Mirrors the variables of a model that is about to train weights from before its strategy.

    Keras 2 refuses such a model in `compile`, and says what to do.
    """
    strategy = model.distribute_strategy
    if not keras_behavior().compiles_foreign_weights or not is_ours(strategy):
        return
    foreign = [weight for weight in model.trainable_weights if _strategy_of(weight) is not strategy]
    if not foreign and model._distribute_strategy is not None:
        return
    earlier = [variable for variable in model.variables if _strategy_of(variable) is None]
    runner = runner_of(strategy)
    # A custom step may never update them, as it does not a teacher's.
    may_leave = type(model).train_step is not keras.Model.train_step
    if may_leave and not _has_global_strategy():
        return  # outside of the scope, one rank may still use that teacher alone
    are_in_place = all(_is_on_first_device(unwrap(variable), strategy) for variable in earlier)
    has_own_placement = bool(runner.features or runner.options.pipelined)
    if has_own_placement or not are_in_place or any(map(_strategy_of, foreign)):
        if may_leave:
            return
        check_distributed(model)
        raise foreign_variable_error(foreign[0].path if foreign else model.name)
    if is_compiled_outside(model):
        check_distributed(model, remedy=_COMPILE_AGAIN)

    for variable in earlier:
        # Keras 3.8 would copy it in `_initialize`, and earlier traces would keep the old weights.
        variable._value = _mirrored(unwrap(variable), strategy)
    for layer in model._flatten_layers():
        if isinstance(layer, keras.Model):
            layer._distribute_strategy = strategy
            layer.train_function = layer.test_function = layer.predict_function = None


def _has_global_strategy() -> bool:
    return tf.compat.v1.get_default_graph()._global_distribute_strategy_scope is not None


def _strategy_of(variable: keras.Variable) -> tf.distribute.Strategy | None:
    return getattr(unwrap(variable), "distribute_strategy", None)


def _is_on_first_device(variable: tf.Variable, strategy: tf.distribute.Strategy) -> bool:
    first = strategy.extended.worker_devices[0]
    return bool(variable.device.rpartition("device:")[2] == first.rpartition("device:")[2])


def _mirrored(variable: tf.Variable, strategy: tf.distribute.Strategy) -> tf.Variable:
    """Returns a mirrored variable whose first copy is `variable` itself.

    Functions that were traced with `variable` therefore still see its updates.
    """
    unused = [variable]

    def create_copy(**arguments: object) -> tf.Variable:
        return unused.pop() if unused else resource_variable_ops.ResourceVariable(**arguments)

    with strategy.scope():
        return strategy.extended._create_variable(
            create_copy,
            initial_value=variable.read_value(),
            name=variable.name.partition(":")[0],
            trainable=variable.trainable,
            aggregation=variable.aggregation,
            synchronization=variable.synchronization,
            distribute_strategy=strategy,
        )
