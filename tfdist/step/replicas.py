"""What a loss or a metric in one replica needs of the others."""

import contextlib
import math
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf
from tensorflow.python.distribute import distribute_utils

from tfdist._compat.keras_version import is_keras_module
from tfdist.comm.process_group import group_of, is_ours
from tfdist.data.map_analysis.functions import trace, why_not_per_sample
from tfdist.dataflow.corrector import Corrector, current_corrector
from tfdist.errors import UsageError
from tfdist.step.context import StepContext
from tfdist.step.step import Step

_thread = threading.local()
_found: "weakref.WeakKeyDictionary[Any, str]" = weakref.WeakKeyDictionary()


def in_replica() -> bool:
    """Whether this is one of several replicas of our strategy, whose losses are summed."""
    strategy = tf.distribute.get_strategy()
    if is_alone() or not is_ours(strategy) or tf.distribute.in_cross_replica_context():
        return False
    return bool(strategy.extended.group.active_world.has_other_replicas)


def step_context() -> StepContext:
    """The context of the step that runs; under our strategy only."""
    return tf.distribute.get_strategy().extended.runner.context


def current_step() -> Step:
    """The step that runs; called in one of its replicas."""
    step = step_context().step
    if step is None:
        raise UsageError("This works only inside `Strategy.run`, or a method of a model.")
    return step


def corrector() -> Corrector | None:
    """What corrects this replica's step; None if the step is not analyzed, and in code that handles replicas itself."""
    current = current_corrector()
    return current if current is not None and in_replica() else None


def is_alone() -> bool:
    """Whether this code has all rows, and computes as one process does."""
    return getattr(_thread, "is_alone", False)


@contextlib.contextmanager
def as_one_process() -> Iterator[None]:
    """Lets Keras compute in here as if there were no other replicas."""
    before, _thread.is_alone = is_alone(), True
    try:
        yield
    finally:
        _thread.is_alone = before


def why_whole_batch(loss: Any, y_true: Any, y_pred: Any) -> str:
    """Why a `keras.losses.Loss` must see all rows of a batch; "" if it gives a value for each row that depends on that row only.

    It is traced once more, for any number of rows, and what it does to them is looked at; of Keras's own, only what it returns.
    """
    if loss not in _found:
        _found[loss] = _look(loss, y_true, y_pred)
    return _found[loss]


def _look(loss: Any, y_true: Any, y_pred: Any) -> str:
    try:
        function = trace(loss.call, tf.nest.map_structure(tf.type_spec_from_value, (y_true, y_pred)))
    except Exception as error:  # it is the user's
        return f"cannot be looked into ({type(error).__name__})"
    if any(tensor.shape.rank == 0 for tensor in function.graph.outputs):
        return "returns one number for a whole batch"
    modules = (type(loss).__module__, str(getattr(getattr(loss, "fn", None), "__module__", "keras.")))
    if not all(is_keras_module(module) for module in modules):
        return why_not_per_sample(function.graph)
    return "compares rows" if compares_rows(loss, tf.nest.flatten(y_pred)[0].shape.rank) else ""


def compares_rows(loss: Any, rank: int | None) -> bool:
    """Whether one of Keras's own compares rows with each other, or sums over them before it divides, as `Dice(axis=(0, 1, 2))`."""
    axes = getattr(loss, "_fn_kwargs", {}).get("axis")
    axes = axes if isinstance(axes, list | tuple) else () if axes is None else (axes,)
    is_circle = getattr(getattr(loss, "fn", None), "__name__", "") == "circle"
    return is_circle or any(axis in (0, -(rank or math.inf)) for axis in axes)


def of_whole_batch(function: Callable[..., Any], y_true: Any, y_pred: Any, sample_weight: Any) -> Any:
    """Calls a loss in each replica, as one process does, with the rows of all in the order of the batch.

    ```
    L = loss(rows of all replicas)                          the same number on each replica
    gradient of its own rows = dL / d(own rows) / share     since L is multiplied by the share, and gradients are summed
    ```

    What `Masking` made of the predictions goes with them.
    """
    mask = getattr(y_pred, "_keras_mask", None)
    parts = tf.nest.flatten((y_true, y_pred, sample_weight, mask))
    with_rows = [index for index, part in enumerate(parts) if tf.is_tensor(part) and part.shape.rank != 0]
    for index, rows in zip(with_rows, _join([parts[index] for index in with_rows]), strict=True):
        parts[index] = rows
    y_true, y_pred, sample_weight, mask = tf.nest.pack_sequence_as((y_true, y_pred, sample_weight, mask), parts)
    if mask is not None:
        y_pred._keras_mask = mask
    with as_one_process():
        return function(y_true, y_pred, sample_weight)


def _join(own: list[Any]) -> list[Any]:
    def join(distribution: Any, *values: Any) -> Any:
        """The samples of all replicas in the order of the batch, and where those of each local replica begin."""
        group, local = group_of(distribution), [list(getattr(value, "values", [value])) for value in values]
        counts = group.all_gather(tf.stack([tf.shape(copy, tf.int64)[0] for copy in local[0]]))
        starts = tf.cumsum(counts, exclusive=True)
        joined = [group.all_gather(tf.concat(copies, 0)) for copies in local]
        return joined, distribute_utils.regroup(tuple(starts[shard] for shard in group.world.parts))

    share = step_context().batch_share()
    sent = [tf.cast(part, tf.uint8) if part.dtype == tf.bool else part for part in own]
    joined, start = tf.distribute.get_replica_context().merge_call(join, args=tuple(sent))
    whole = [tf.cast(part, mine.dtype) for part, mine in zip(joined, own, strict=True)]
    return [_with_gradient(*pair, start, share) if pair[0].dtype.is_floating else pair[1] for pair in zip(own, whole, strict=True)]


def _with_gradient(own: Any, whole: Any, start: Any, share: Any) -> Any:
    @tf.custom_gradient
    def joined(own: Any) -> Any:
        def gradient(of_whole: Any) -> Any:
            rows = of_whole[start : start + tf.shape(own, tf.int64)[0]]
            return tf.math.divide_no_nan(rows, tf.cast(share, rows.dtype))

        return tf.identity(whole), gradient

    return joined(own)
