"""Means of numbers that each replica has computed for its rows."""

import functools
import threading
import weakref
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tfdist._keras.losses.replicas import in_replica, of_whole_batch, ranks
from tfdist._keras.version import is_keras_module, keras
from tfdist.inputs.functions import trace

_thread = threading.local()
_is_one_number: "weakref.WeakKeyDictionary[Any, bool]" = weakref.WeakKeyDictionary()


def mend_means() -> None:
    """Lets metrics count a batch as often as one process does.

    ```
    mean.update_state(loss)                       Keras counts 1 for each replica: here, its share of the rows
    the loss of one of several outputs            counts the rows, as that of all outputs does
    a function of the user's, one number a batch  each replica computes it for all rows, and counts its share
    ```
    """
    update_mean, update_function = keras.metrics.Mean.update_state, keras.metrics.MeanMetricWrapper.update_state

    @functools.wraps(update_mean)
    def update_state(self: Any, values: Any, sample_weight: Any = None) -> Any:
        if in_replica() and tf.TensorShape(getattr(values, "shape", ())).rank == 0:
            if getattr(_thread, "follows_outputs", False):
                # Keras would count the rows only where it knows them before a batch comes.
                rows = ranks().rows_of_replica()
                sample_weight = tf.where(rows < 0, ranks().share_of_batch(), tf.cast(rows, tf.float32))
            elif sample_weight is None:
                share = ranks().share_of_batch()
                sample_weight = [share] * len(values) if isinstance(values, list | tuple) else share
        return update_mean(self, values, sample_weight=sample_weight)

    @functools.wraps(update_function)
    def update_by_function(self: Any, y_true: Any, y_pred: Any, sample_weight: Any = None) -> Any:
        if not in_replica() or not _returns_one_number(self, y_true, y_pred):
            return update_function(self, y_true, y_pred, sample_weight=sample_weight)
        share = ranks().share_of_batch()

        def whole(y_true: Any, y_pred: Any, weight: Any) -> Any:
            weight = share if weight is None else weight * tf.cast(share, weight.dtype)
            return update_function(self, y_true, y_pred, sample_weight=weight)

        return of_whole_batch(whole, y_true, y_pred, sample_weight)

    keras.metrics.Mean.update_state, keras.metrics.MeanMetricWrapper.update_state = update_state, update_by_function


def following_outputs(call: Callable[..., Any]) -> Callable[..., Any]:
    """Marks the time in which the only means that are updated are those of the outputs' losses, in Keras 3."""

    @functools.wraps(call)
    def follow(*args: Any, **kwargs: Any) -> Any:
        _thread.follows_outputs = True
        try:
            return call(*args, **kwargs)
        finally:
            _thread.follows_outputs = False

    return follow


def _returns_one_number(metric: Any, y_true: Any, y_pred: Any) -> bool:
    """Whether a metric's function is a user's, and gives no value for each row; it is traced once to know."""
    if is_keras_module(str(getattr(metric._fn, "__module__", "keras."))):
        return False
    if metric not in _is_one_number:
        try:
            call = functools.partial(metric._fn, **metric._fn_kwargs)
            traced = trace(call, tf.nest.map_structure(tf.type_spec_from_value, (y_true, y_pred)))
            _is_one_number[metric] = any(tensor.shape.rank == 0 for tensor in traced.graph.outputs)
        except Exception:  # it is the user's, and may want what only training has
            _is_one_number[metric] = False
    return _is_one_number[metric]
