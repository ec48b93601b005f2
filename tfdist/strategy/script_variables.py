"""The variables that a script passes to `broadcast` and `reduce`."""

import numpy as np
import tensorflow as tf
from tensorflow.python.distribute.values import MirroredVariable, PerReplica

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.applying import build
from tfdist._compat.variables import optimizer_variables, total_of, training_variables_of, unwrap
from tfdist.comm.process_group import ProcessGroup
from tfdist.errors import ArgumentTypeError, RankMismatchError, UsageError
from tfdist.integration.optimizers.adoption import adopt


def holders_in(value: object) -> list[object]:
    """Returns the models, optimizers, layers and variables in containers and modules."""
    found: dict[int, object] = {}
    visited: dict[int, object] = {}

    def visit(part: object) -> None:
        if id(part) in visited:
            return
        visited[id(part)] = part
        is_keras = isinstance(part, keras.layers.Layer | keras.metrics.Metric)
        if _is_optimizer(part) or is_keras or isinstance(unwrap(part), tf.Variable):
            found[id(part)] = part
        elif isinstance(part, tf.__internal__.tracking.Trackable):
            for name, child in sorted(tf.train.TrackableView.children(part).items()):
                if name != "save_counter":  # only a rank that has saved or restored has one
                    visit(child)

    for part in tf.nest.flatten(value):
        if part is not None and not isinstance(unwrap(part), tf.__internal__.tracking.Trackable):
            if not isinstance(part, keras.metrics.Metric):
                raise ArgumentTypeError(
                    "`broadcast` takes variables, or what holds them. For a value, use "
                    "`broadcast_object`.",
                    type=type(part).__name__,
                )
        visit(part)
    return list(found.values())


def build_optimizers(holders: list[object], strategy: tf.distribute.Strategy) -> None:
    """Creates the state of the optimizers among `holders`, and of the models' optimizers.

    The first step would create that state too late for a broadcast.
    """
    optimizers: list[keras.optimizers.Optimizer] = list(filter(_is_optimizer, holders))
    trained = [one for one in holders if not _is_optimizer(one) and _trainable_variables(one)]
    pairs = [(getattr(holder, "optimizer", None), [holder]) for holder in trained]
    for optimizer, owners in [*pairs, *((optimizer, trained) for optimizer in optimizers)]:
        if getattr(optimizer, "built", True) or not owners:
            continue
        if len(owners) > 1:
            raise UsageError(
                "It is unknown which variables this optimizer trains. Call its `build` on every "
                "rank before `broadcast`.",
                optimizer=type(optimizer).__name__,
            )
        adopt(optimizer, strategy)
        with strategy.scope():
            build(optimizer, _trainable_variables(owners[0]))


def _is_optimizer(value: object) -> bool:
    return hasattr(value, "apply_gradients") and not isinstance(value, keras.layers.Layer)


def _trainable_variables(holder: object) -> list[tf.Variable]:
    if isinstance(unwrap(holder), tf.Variable):
        return [holder] if unwrap(holder).trainable and unwrap(holder).dtype.is_floating else []
    return getattr(holder, "trainable_variables", [])


def variables_of(holders: list[object]) -> list[tf.Variable]:
    """Returns the TensorFlow variables of the results of `holders_in`, each once."""
    variables = []
    for holder in holders:
        if isinstance(holder, keras.Model):
            variables += training_variables_of(holder)
        elif isinstance(unwrap(holder), tf.Variable):
            variables.append(unwrap(holder))
        else:
            variables += optimizer_variables(holder)  # layers and metrics list theirs alike
    return list({id(variable): variable for variable in variables}.values())


def reducible(value: object, group: ProcessGroup) -> object:
    """Returns a mirrored variable as per-replica values, and any other value unchanged.

    TensorFlow takes all copies of a mirrored variable to be equal, but a script may assign a
    different value on each rank. For metric state, this is a collective: every rank must call it.
    """
    if isinstance(value, MirroredVariable):
        return PerReplica([copy.read_value() for copy in value.values])
    total = total_of(value)
    if total is not None and tf.executing_eagerly() and not group.global_world.is_elastic:
        totals = group.all_gather_stacked(np.asarray(total, np.float64), "reduce metric state")
        if not np.allclose(totals, totals[0], equal_nan=True):
            raise RankMismatchError(
                "This variable sums over the replicas of steps, but ranks have changed it on their "
                "own. To reduce the value that each rank sees, pass `variable.read_value()`.",
                variable=getattr(value, "name", ""),
            )
    return value
