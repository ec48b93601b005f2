"""Counts the samples of an epoch from what its input declares, without reading it."""

import math

import tensorflow as tf

from tfdist.callbacks._parts.step_batch import declared_batch_size
from tfdist.data.analysis.chain import batch_size_of, sources
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.integration.fit.loop import running_fit
from tfdist.integration.fit.ramped_input import are_arrays


def dataset_batch_size() -> int | None:
    """Returns the current size of a full batch if `fit` reads a `tf.data.Dataset`; else None.

    `BatchSizeRamp` may change that size. Python input is not asked for its size, since it would
    have to produce a batch and may draw random numbers.
    """
    return declared_batch_size() if isinstance(_training_input(), tf.data.Dataset) else None


def missing_from_last_batch(batch_size: int, steps: int) -> int:
    """Returns how many samples the last of an epoch's `steps` batches lacks; 0 if unknown."""
    samples = _samples_of_pass()
    if running_fit().arguments.get("steps_per_epoch") or math.ceil(samples / batch_size) != steps:
        return 0
    return steps * batch_size - samples


def _training_input() -> object:
    call = running_fit()
    return getattr(call.epochs, "input", call.arguments.get("x"))


def _samples_of_pass() -> int:
    """Returns the number of samples before batching; not positive if unknown."""
    x = _training_input()
    if isinstance(x, tf.data.Dataset):
        for source in sources(x):
            if DatasetInfo.ramp.is_set(source):
                return DatasetInfo(source).ramp.num_samples
            if batch_size_of(source):
                return int(source._inputs()[0].cardinality())
        return 0
    arrays = [array for array in tf.nest.flatten(x) if hasattr(array, "shape")]
    return int(arrays[0].shape[0]) if arrays and are_arrays(x) else 0
