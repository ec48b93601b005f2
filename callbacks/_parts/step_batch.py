"""The global batch size that the steps of the running `fit` see."""

from __future__ import annotations

from typing import NamedTuple, TypedDict

import numpy as np
import tensorflow as tf

from tfdist._compat.behavior import keras_behavior
from tfdist._compat.calls import steps_per_execution
from tfdist._compat.keras_version import keras
from tfdist.comm.process_group import group_of, is_ours
from tfdist.data.analysis.chain import batch_size_of, kind_of, sources
from tfdist.data.analysis.dataset_info import DatasetInfo
from tfdist.data.batches import is_batched
from tfdist.errors import UnsupportedError
from tfdist.integration.fit.lifecycle import Fit
from tfdist.integration.fit.loop import fit_data, running_fit
from tfdist.integration.fit.ramped_input import are_arrays
from tfdist.step.runner import runner_of

_KEEP_BATCHES = frozenset(
    "assert_cardinality cache filter ignore_errors options prefetch repeat shard shuffle skip "
    "take".split()
)
_DISSOLVE_BATCHES = ("unbatch", "rebatch", "group_by_window")
# Measuring is a collective, so a declared size that holds for this many steps is trusted.
_CHECKED_STEPS = 20


class Declared(NamedTuple):
    """The size of a full batch of this rank's input, as far as it is known without a step."""

    size: int | None
    is_certain: bool


def declared_size() -> Declared:
    data = fit_data()
    if isinstance(data.x, tf.data.Dataset):
        return _declared_by(data.x)
    return Declared(data.batch_size, are_arrays(data.x))


def _declared_by(dataset: tf.data.Dataset, *, is_part: bool = False) -> Declared:
    shapes = [getattr(spec, "shape", None) for spec in tf.nest.flatten(dataset.element_spec)]
    lengths = [shape[0] for shape in shapes if shape is not None and shape.rank]
    if lengths and lengths[0] is not None:
        return Declared(int(lengths[0]), True)
    is_certain = True
    for source in sources(dataset):
        if DatasetInfo.ramp.is_set(source):
            return Declared(int(DatasetInfo(source).ramp.size.numpy()), is_certain)
        if size := batch_size_of(source):
            length = int(source._inputs()[0].cardinality()) if kind_of(source) != "rebatch" else 0
            return Declared(min(size, length) if length > 0 and not is_part else size, is_certain)
        if kind_of(source) in ("concatenate", "directed_interleave"):
            inputs = getattr(source, "_data_inputs", source._inputs())
            parts = [_declared_by(upstream, is_part=True) for upstream in inputs]
            if len({part.size for part in parts}) > 1:
                break
            return Declared(parts[0].size, is_certain and all(part.is_certain for part in parts))
        if kind_of(source) in _DISSOLVE_BATCHES:
            break
        is_certain = is_certain and kind_of(source) in _KEEP_BATCHES
    return Declared(None, False)


def declared_batch_size() -> int | None:
    """Returns the size of a full batch of this rank's input; None if only a step can tell."""
    return declared_size().size


def gather_from_readers(number: int) -> list[int]:
    """Gathers a number from each rank that reads its own part of the global batch.

    Ranks do so if the dataset has `AutoShardPolicy.OFF`, and then this is a collective: every rank
    must call it. With any other input, it returns `[number]`.
    """
    x = running_fit().arguments.get("x")
    strategy = running_fit().model.distribute_strategy
    runner = runner_of(strategy)
    is_own = (
        isinstance(x, tf.data.Dataset)
        and x.options().experimental_distribute.auto_shard_policy.name == "OFF"
    )
    if not is_own or not is_ours(strategy) or runner.sync.has_client_data:
        return [number]
    numbers = runner.group.all_gather_stacked(np.array([number])).ravel().tolist()
    return [numbers[rank] for rank in runner.inputs.first_stages] or numbers


class Measurements(TypedDict):
    """The batch sizes that were measured in steps. The field names are checkpoint keys."""

    steps: int
    remainder: int  # the size of the short batch; 0 before it
    has_declared: bool
    varies: bool


class StepBatch:
    """Follows the global batch size. Its methods are collectives: every rank must call them."""

    def __init__(self, model: keras.Model) -> None:
        self._model = model
        self._declared = 0
        self._is_certain = False
        self._local: Declared | None = None
        x = running_fit().arguments.get("x")
        self._is_python = not (isinstance(x, tf.data.Dataset) or are_arrays(x))
        # Python input declares the size of a batch that it has produced.
        self.state = Measurements(steps=0, remainder=0, has_declared=self._is_python, varies=False)

    def expected(self, *, may_read: bool) -> int | None:
        """Returns the global batch size that the input declares.

        Returns None if the input declares no size, or if the measured sizes have varied.
        """
        # Python input is asked once for each epoch, since reading it may draw random numbers.
        if self._local is None or may_read or not self._is_python:
            self._local = declared_size()
        size, is_certain = self._local
        sizes = gather_from_readers(size or 0)
        declared = sum(sizes) if all(sizes) else 0
        if self._declared not in (0, declared):
            self.state["remainder"] = 0
        self._declared = declared
        self._is_certain = all(gather_from_readers(int(is_certain)))
        if not declared and not self._can_measure():
            raise UnsupportedError(
                "The batch size of this input is known only inside the step. Pass the mean global "
                "batch size as LearningRateScaling(batch_size=...).",
                batch_size=None,
            )
        return declared if declared and not self.state["varies"] else None

    def measure(self) -> int | None:
        """Returns the global batch size of the step that begins, by reading its batch.

        A short last batch counts as a full one. Returns None, and reads nothing, if the declared
        size is trusted or batches cannot be measured.
        """
        state = self.state
        is_confirmed = state["has_declared"] and not state["varies"]
        is_trusted = self._is_certain or (is_confirmed and state["steps"] >= _CHECKED_STEPS)
        if is_trusted or not self._can_measure():
            return None
        size = self._peek()
        state["steps"] += 1
        if size == self._declared:
            state["has_declared"] = True
        elif size < self._declared and state["remainder"] in (0, size):
            state["remainder"] = size
        else:
            state["varies"] = True
        return self._declared if state["has_declared"] and not state["varies"] else size

    def _can_measure(self) -> bool:
        """Returns whether each step takes one batch, in Python and on all ranks at once."""
        model = self._model
        runner = runner_of(model.distribute_strategy)
        return (
            keras_behavior().reads_batch_before_step
            and steps_per_execution(model) == 1
            and type(model).make_train_function is keras.Model.make_train_function
            and running_fit().epochs is not None
            and not runner.inputs.shards_may_change
            and not runner.sync.has_local_steps
        )

    def _peek(self) -> int:
        """Reads the next batch for the step, and returns its size."""
        call = running_fit()
        optional = call.epochs.iterator.get_next_as_optional()
        if not optional.has_value():
            raise StopIteration  # as Keras's step does
        batch = optional.get_value()
        strategy = self._model.distribute_strategy
        parts = map(strategy.experimental_local_results, tf.nest.flatten(batch))
        shards = next((shards for shards in parts if is_batched(shards[0])), ())
        local_size = np.array([sum(shard.shape[0] for shard in shards)])
        size = int(group_of(strategy).all_gather_stacked(local_size).sum())
        Fit.of_call(call).hand_batch(batch)
        return size
