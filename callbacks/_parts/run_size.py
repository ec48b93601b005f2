"""The batch size and the number of updates of a `fit`, before Keras has read its input."""

import math
from collections.abc import Sized

import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.optimizers.capabilities import batches_of_update
from tfdist.callbacks._parts.step_batch import declared_batch_size, gather_from_readers
from tfdist.data.transformations import steps_of
from tfdist.errors import UnsupportedError
from tfdist.integration.fit.ramped_input import are_arrays
from tfdist.plans.large_batch import Run
from tfdist.step.global_batch.batch_sizes import trained_samples


def size_of_run(call: Call, batch_size: int | None) -> Run:
    """Returns the samples per update, the updates and the epochs of the running `fit`.

    `batch_size`, if given, replaces the global batch size that the input declares. With
    `AutoShardPolicy.OFF` this is a collective: every rank must call it.
    """
    declared = gather_from_readers(declared_batch_size() or 0)
    if not batch_size and not all(declared):
        raise UnsupportedError(
            "The batch size of this input is known only inside the step. Pass the mean global "
            "batch size as LargeBatch(batch_size=...).",
            batch_size=None,
        )
    steps = min(gather_from_readers(_steps_per_epoch(call, declared[0])))
    if steps <= 0:
        raise UnsupportedError(
            "LargeBatch needs the length of the data, which is unknown. Pass `steps_per_epoch`, or "
            "declare it with `dataset.apply(tf.data.experimental.assert_cardinality(...))`.",
            steps_per_epoch=None,
        )
    _, batches = batches_of_update(call.model.optimizer)
    epochs = max(1, call.arguments["epochs"])
    return Run((batch_size or sum(declared)) * batches, max(1, epochs * steps // batches), epochs)


def _steps_per_epoch(call: Call, batch_size: int) -> int:
    """Returns the number of steps in an epoch; 0 or less if it is unknown."""
    x, steps = call.arguments.get("x"), call.arguments.get("steps_per_epoch")
    if steps and steps > 0:
        return int(steps)
    if isinstance(x, tf.data.Dataset):
        return steps_of(x) or int(x.cardinality())
    if are_arrays(x):
        return math.ceil((trained_samples(call) or 0) / batch_size)
    try:
        return len(x) if isinstance(x, Sized) else getattr(x, "num_batches", None) or 0
    except TypeError:  # a `DataLoader` of an iterable dataset
        return 0
