"""The running `fit`, as callbacks see it: its data, its steps and its position."""

from __future__ import annotations

from typing import Any, NamedTuple

import tensorflow as tf

from tfdist._compat.calls import Call, current_call
from tfdist._compat.keras_version import keras
from tfdist.data.datasets.iterator import RankIterator
from tfdist.data.python.grain_batches import read_grain
from tfdist.errors import UsageError
from tfdist.integration.fit.ramped_input import array_batch_size
from tfdist.state.position import TrainingPosition


class FitData(NamedTuple):
    """The training data of a `fit`."""

    x: Any
    batch_size: int | None  # if it was given, or is known without reading a dataset
    steps_per_epoch: int | None  # if it was given
    initial_epoch: int


def running_fit() -> Call:
    """Returns the running `fit`; its `epochs` report the training position, and resume from one."""
    call = current_call()
    if call is None or call.method != "fit":
        raise UsageError(
            "This callback works only inside `fit`; pass it in `callbacks`.",
            method=call and call.method,
        )
    return call


def fit_data() -> FitData:
    """Returns the training data of the running `fit`."""
    call = running_fit()
    arguments = call.arguments
    x = getattr(call.epochs, "input", arguments.get("x"))
    return FitData(
        x,
        _batch_size(x, arguments.get("batch_size"), arguments.get("steps_per_epoch")),
        arguments.get("steps_per_epoch"),
        first_epoch(),
    )


def first_epoch() -> int:
    """Returns the epoch at which the running `fit` starts."""
    call = running_fit()
    # Callbacks that resume training set these, for Keras 3 and Keras 2.
    state = getattr(call.model, "_training_state", None)
    initial = getattr(call.model, "_initial_epoch", None) or getattr(state, "_epoch", None)
    return int(initial or call.arguments.get("initial_epoch") or 0)


def is_validated_each_epoch() -> bool:
    """Returns whether the running `fit` validates after each epoch, if at all."""
    return running_fit().arguments.get("validation_freq", 1) == 1


def set_steps(steps: int | None) -> None:
    """Sets the length of the epoch that begins, for `fit` and its callbacks; None if unknown."""
    call = running_fit()
    if call.arguments.get("steps_per_epoch"):
        call.epochs.set_steps_per_epoch(steps)
    else:
        call.epochs.set_steps(steps)
    for callback in fit_callbacks():
        if getattr(callback, "params", None) is not None:
            callback.params["steps"] = steps
        if hasattr(callback, "target"):  # the progress bar
            callback.target = steps


def steps_of_execution() -> tuple[int, bool | None]:
    """Returns the number of steps in the current execution, and whether it ends the epoch.

    The second value is None if the epoch's length is unknown.
    """
    call = current_call()
    if call is not None and call.method == "train_on_batch":
        return 1, True  # an epoch of one step
    return running_fit().epochs.execution()


def fit_callbacks() -> list[keras.callbacks.Callback]:
    """Returns the callbacks of the running `fit`, including those that Keras has added."""
    return list(running_fit().callbacks.callbacks)


def data_position() -> tuple[object, object] | None:
    """Returns the epoch's iterator and its position, or None if the dataset cannot report one."""
    iterator = running_fit().epochs.iterator
    if not hasattr(iterator, "position"):
        return None
    try:
        return iterator, iterator.position()
    except (
        tf.errors.FailedPreconditionError,
        tf.errors.UnimplementedError,
        tf.errors.InvalidArgumentError,
    ):
        return None


def rewind(position: tuple[Any, object] | None) -> bool:
    """Rewinds the epoch's iterator to a result of `data_position`; returns whether it could.

    It cannot if `position` is None, or belongs to an earlier iterator.
    """
    if position is None or position[0] is not running_fit().epochs.iterator:
        return False
    position[0].seek(position[1])
    return True


def skip_to(position: TrainingPosition) -> None:
    """Skips the batches read before a position; call it before a resumed `fit` takes a step."""
    iterator = running_fit().epochs.iterator
    if isinstance(iterator, RankIterator):
        iterator.skip(position.read)
        return
    for _ in range(position.read):
        next(iterator)


def _batch_size(x: Any, requested: int | None, steps: int | None) -> int | None:
    batches = read_grain(x)
    if batches is not None:
        return batches.num_rows(0)
    if type(x).__module__.partition(".")[0] in ("grain", "torch") and not hasattr(x, "shape"):
        return getattr(x, "batch_size", None)  # torch's DataLoader has one
    if any("PyDataset" in cls.__name__ or cls.__name__ == "Sequence" for cls in type(x).__mro__):
        return int(tf.nest.flatten(x[0])[0].shape[0])
    if isinstance(x, tf.data.Dataset | tf.distribute.DistributedDataset) or hasattr(x, "__next__"):
        return None
    return array_batch_size(x, requested, steps)
