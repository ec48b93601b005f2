"""Changing the global batch size during `fit`."""

from __future__ import annotations

import logging
import math

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.capabilities import accumulating, batches_of_update
from tfdist.callbacks._parts.step_batch import declared_batch_size, gather_from_readers
from tfdist.cluster.notice import notice
from tfdist.comm.process_group import group_of
from tfdist.data.analysis.chain import kind_of, operations, ramp_of, sources
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.data.analysis.ramp import Ramp
from tfdist.data.randomness.iteration_count import reshuffles_of
from tfdist.data.transformations import steps_of
from tfdist.errors import UnsupportedError
from tfdist.integration.fit.loop import fit_callbacks, fit_data, running_fit, set_steps
from tfdist.integration.fit.ramped_input import repeats_a_shuffle

_log = logging.getLogger(__name__)
_FIX_THE_SIZE = (
    "batch",
    "cache",
    "group_by_window",
    "padded_batch",
    "rampable",
    "rebatch",
    "snapshot",
    "unbatch",
)


def split_batch(
    samples: int, mode: str, first: tuple[int, int], max_step_size: int | None
) -> tuple[int, int]:
    """Splits an update's samples into (batch size per step, accumulation steps), rounding down.

    `first` is that pair at the start of `fit`. In the mode "data", the batch of a step grows up to
    `max_step_size`. In the mode "accumulate", only the number of steps changes.

    Example:
        >>> split_batch(96, "data", (32, 1), None), split_batch(96, "data", (32, 1), 40)
        ((96, 1), (32, 3))
        >>> split_batch(100, "accumulate", (32, 1), None)
        (32, 3)
    """
    step_size, steps = first
    if mode == "accumulate":
        return step_size, max(1, samples // step_size)
    if max_step_size is not None:
        steps = max(steps, math.ceil(samples / max(max_step_size, step_size)))
    return samples // steps, steps


def _fixing_the_size(dataset: tf.data.Dataset, ramp: Ramp) -> str | None:
    """Names a transformation that keeps a ramp from changing a dataset's batch size.

    An example is a `cache` after `rampable`. Returns None if there is no such transformation.
    """
    if DatasetInfo.ramp.is_set(dataset) and DatasetInfo(dataset).ramp is ramp:
        return None
    kind = kind_of(dataset)
    if kind in _FIX_THE_SIZE or any("BatchDataset" in op.type for op in operations(dataset)):
        return kind
    # What is zipped with the batches may have a size of its own.
    inputs = [upstream for upstream in dataset._inputs() if kind != "zip" or ramp_of(upstream)]
    return next(filter(None, (_fixing_the_size(upstream, ramp) for upstream in inputs)), None)


def _samples_before_repeat(dataset: tf.data.Dataset) -> float:
    """Returns the samples in one pass over a rampable dataset; infinity if that is unknown."""
    ramped = next(source for source in sources(dataset) if DatasetInfo.ramp.is_set(source))
    for source in sources(ramped)[1:]:
        length = int(source.cardinality())
        if length >= 0:
            return length
        if kind_of(source) not in ("map", "options", "prefetch", "repeat", "shuffle"):
            break
    return math.inf


class BatchControl:
    """Changes the batch size of the running `fit` according to `split_batch`."""

    def __init__(
        self, optimizer: keras.optimizers.Optimizer, mode: str, max_step_size: int | None
    ) -> None:
        self._mode = mode
        self._max_step_size = max_step_size
        data = fit_data()
        self._dataset = data.x
        self._ramp = ramp_of(data.x) if isinstance(data.x, tf.data.Dataset) else None
        self._accumulation = accumulating(optimizer)
        self._first_steps = data.steps_per_epoch
        self._group = group_of(running_fit().model.distribute_strategy)
        if mode == "data":
            self._check_input()
        if self._accumulation is None and (mode == "accumulate" or max_step_size is not None):
            raise UnsupportedError(
                "To vary the number of accumulated batches, use "
                "tfdist.optimizers.GradientAccumulation(optimizer, 1).",
                optimizer=type(optimizer).__name__,
            )
        local = self._ramp.first if self._ramp is not None else declared_batch_size()
        self._local_sizes = gather_from_readers(local or 0)
        first = sum(self._local_sizes)
        if not all(self._local_sizes):
            raise UnsupportedError(
                "The batch size is unknown: batch a dataset with tfdist.data.rampable.",
                batch_size=None,
            )
        if self._accumulation is not None:
            steps = self._accumulation.first_steps
        else:
            _, steps = batches_of_update(optimizer)
        self._first = first, steps
        self.first_samples = self.samples = first * steps
        self._step_size = self._size_of_epoch = first
        lengths = gather_from_readers(self._ramp.num_samples if self._ramp else -1)
        self._num_samples = sum(lengths) if min(lengths) > 0 else None

    def _check_input(self) -> None:
        """Refuses input on which a new batch size would have no effect."""
        if self._ramp is None:
            raise UnsupportedError(
                "To increase the batch size, pass `fit` dense arrays, or replace `batch` by "
                "tfdist.data.rampable. Any other input needs BatchSizeRamp with "
                'method="accumulate", and tfdist.optimizers.GradientAccumulation(optimizer, 1).',
                x=type(self._dataset).__name__,
            )
        if transformation := _fixing_the_size(self._dataset, self._ramp):
            raise UnsupportedError(
                "This dataset would keep its batch size. Cache and combine the samples first, "
                "and make tfdist.data.rampable the last batching.",
                after_rampable=transformation,
            )
        length = _samples_before_repeat(self._dataset)
        is_cut = self._first_steps and length > (self._first_steps + 1) * self._ramp.first
        if is_cut and not reshuffles_of(self._dataset):
            raise UnsupportedError(
                "A ramp restarts its input, and may never reach the end of this data. Shuffle it "
                "and declare its length, or omit `steps_per_epoch` and `repeat`.",
                steps_per_epoch=self._first_steps,
            )
        if self._first_steps and repeats_a_shuffle(self._dataset):
            raise UnsupportedError(
                "Before `repeat`, the shuffled data of a ramp must have a known length of at least "
                "`steps_per_epoch` batches. Omit `steps_per_epoch` and `repeat`.",
                steps_per_epoch=self._first_steps,
            )
        resumes = any(hasattr(callback, "save_now") for callback in fit_callbacks())
        if self._first_steps and resumes and not KERAS_3:
            raise UnsupportedError(
                "With Keras 2, CheckpointAndResume cannot find its place in a ramp with "
                "`steps_per_epoch`. Omit `steps_per_epoch` and `repeat`.",
                steps_per_epoch=self._first_steps,
            )

    def set(self, samples: int) -> None:
        """Sets the number of samples per update, rounded down to what is possible."""
        step_size, steps = split_batch(samples, self._mode, self._first, self._max_step_size)
        if self._mode == "data" and self._ramp is not None:
            first = self._first[0]
            step_size = min(step_size, max(self._num_samples or step_size, first))
            self._ramp.size.assign(max(1, self._ramp.first * step_size // first))
            step_size = sum(max(1, local * step_size // first) for local in self._local_sizes)
        self._step_size = step_size
        self.samples = step_size * steps
        if self._accumulation is not None:
            self._accumulation.steps.assign(steps)

    def begin_epoch(self) -> None:
        """Tells Keras the number of steps of the epoch that starts."""
        self._size_of_epoch = self._step_size
        if self._mode == "data":
            known = [steps for steps in (self._steps_of_pass(), self._steps_asked()) if steps]
            set_steps(min(known, default=None))

    def end_epoch(self, epoch: int) -> None:
        """Restarts the input if its iterator has the old batch size, or would run out of data.

        This is needed only with `steps_per_epoch`, where one iterator serves several epochs.
        """
        if self._mode != "data" or not self._first_steps:
            return
        has_grown = self._step_size != self._size_of_epoch
        length = self._steps_of_pass()
        ends_pass = length and (epoch + 1) % max(1, length // self._steps_asked()) == 0
        if has_grown or ends_pass:
            running_fit().epochs.restart_input()
        is_whole_pass = (self._first_steps + 1) * self._first[0] > (self._num_samples or math.inf)
        if has_grown and not is_whole_pass and self._group.rank == 0:
            notice(_log, "The batch size changes, so the input starts a new pass.")

    def _steps_of_pass(self) -> int:
        """Returns the length of the dataset; 0 if it is endless or unknown."""
        lengths = gather_from_readers(steps_of(self._dataset) or 0)
        return max(lengths) if all(lengths) else 0

    def _steps_asked(self) -> int:
        """Returns `steps_per_epoch`, rescaled to the current batch size; 0 if it is not set."""
        return math.ceil((self._first_steps or 0) * self._first[0] / self._step_size)
