"""What callbacks ask of the `fit` that runs them."""

from typing import Any, NamedTuple

import tensorflow as tf

from tfdist._compat.calls import Call, current_call
from tfdist._compat.keras_version import KERAS_3
from tfdist.data.grain_batches import read_grain
from tfdist.state.position import TrainingPosition

_DEFAULT_BATCH_SIZE = 32


class FitData(NamedTuple):
    """What `fit` was given to train on."""

    x: Any
    batch_size: int | None  # where it was given, or can be seen without looking into a dataset
    has_steps: bool  # whether the user said how many steps an epoch has
    initial_epoch: int


def running_fit() -> Call:
    """The `fit` that is running, else an error; its `epochs` say where it is, and can begin elsewhere."""
    call = current_call()
    if call is None or call.method != "fit":
        raise RuntimeError("This callback works inside `fit` only. Received: a call from elsewhere.")
    return call


def fit_data() -> FitData:
    """What the `fit` that is running was given."""
    call = running_fit()
    given, x = call.arguments, call.arguments.get("x")
    # By these, callbacks that resume training tell Keras 3 and Keras 2.
    initial = getattr(call.model, "_initial_epoch", None) or getattr(getattr(call.model, "_training_state", None), "_epoch", None)
    initial = initial or given.get("initial_epoch") or 0
    return FitData(x, _batch_size(x, given.get("batch_size")), bool(given.get("steps_per_epoch")), int(initial))


def is_validated_each_epoch() -> bool:
    """Whether the `fit` that is running validates after each epoch, if at all."""
    return running_fit().arguments.get("validation_freq", 1) == 1


def set_steps(steps: int | None) -> None:
    """Tells the `fit` that is running, and its callbacks, how many steps the epoch has that begins; None if that is not known."""
    running_fit().epochs.set_steps(steps)
    for callback in fit_callbacks():
        if getattr(callback, "params", None) is not None:
            callback.params["steps"] = steps
        if hasattr(callback, "target"):  # the progress bar
            callback.target = steps


def steps_of_execution() -> tuple[int, bool | None]:
    """How many steps the running `fit` takes at once now, and whether the epoch ends with them; None if that is not known."""
    call = current_call()
    if call is not None and call.method == "train_on_batch":
        return 1, True  # an epoch of one step
    return running_fit().epochs.execution()


def fit_callbacks() -> list[Any]:
    """The callbacks of the `fit` that is running, also those that Keras has added."""
    return list(running_fit().callbacks.callbacks)


def data_position() -> Any:
    """Where the running epoch's iterator is; None if its dataset cannot tell."""
    iterator = running_fit().epochs.iterator
    if not hasattr(iterator, "position"):
        return None
    try:
        return iterator, iterator.position()
    except (tf.errors.FailedPreconditionError, tf.errors.UnimplementedError, tf.errors.InvalidArgumentError):
        return None


def go_back(position: Any) -> bool:
    """Moves the running epoch's iterator to what `data_position` returned; False if that is none, or of an epoch that is over."""
    if position is None or position[0] is not running_fit().epochs.iterator:
        return False
    iterator, place = position
    iterator.go_back(place)
    return True


def skip_to(place: TrainingPosition) -> None:
    """Leaves out the batches that were read before a place; called before the first step of a `fit` that goes on from there."""
    iterator = running_fit().epochs.iterator
    for _ in range(place.read):
        next(iterator)


def clear_resume_epoch(model: Any) -> None:
    """Lets the next `fit` begin where it is told to."""
    setattr(model, "_initial_epoch" if KERAS_3 else "_training_state", None)


def _batch_size(x: Any, given: int | None) -> int | None:
    batches = read_grain(x)
    if batches is not None:
        return batches.num_rows(0)
    if type(x).__module__.partition(".")[0] in ("grain", "torch") and not hasattr(x, "shape"):
        return getattr(x, "batch_size", None)  # torch's DataLoader has one
    if any("PyDataset" in cls.__name__ or cls.__name__ == "Sequence" for cls in type(x).__mro__):
        return int(tf.nest.flatten(x[0])[0].shape[0])
    if isinstance(x, tf.data.Dataset | tf.distribute.DistributedDataset) or hasattr(x, "__next__"):
        return None
    return int(given or _DEFAULT_BATCH_SIZE)
