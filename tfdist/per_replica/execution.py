"""Runs a step that has the user's code under the analysis of `dataflow`."""

import contextlib
import logging
from collections.abc import Callable, Mapping
from typing import TypeVar

import tensorflow as tf
from tensorflow.python.distribute import distribute_utils

from tfdist._compat.model_code import has_unbuilt_layers
from tfdist.comm.graph_state import graph_state
from tfdist.errors import UnsupportedStepError
from tfdist.per_replica.dataflow.conversions import Replica
from tfdist.per_replica.dataflow.corrector import Corrector, using
from tfdist.per_replica.heuristics.python_reads import (
    recording_batch_size_reads,
    recording_eager_reads,
)
from tfdist.per_replica.labels import label_samples
from tfdist.per_replica.step_state import StepState
from tfdist.spmd.independence import for_any_batch_size

_log = logging.getLogger(__name__)
_Result = TypeVar("_Result")
Batch = tuple[object, ...]


def run_analyzed(
    step: StepState, run: Callable[[Batch], _Result], batch: Batch, num_local: int
) -> _Result:
    """Calls `run`, which runs the replicas on a batch.

    In a graph, the batch size is hidden from Python if the step allows it. `x.shape[0]` would be a
    constant like any other, and a sum divided by it could not be told from a sum divided by the
    global batch size. TensorFlow inlines the function that hides it, and knows the shapes again
    when it optimizes the graph.
    """
    step.is_per_replica = True
    if tf.executing_eagerly():
        step.has_static_sizes = True
        with recording_eager_reads(step):
            return run(batch)
    first = tf.nest.flatten(distribute_utils.select_replica(0, batch))
    is_static = any(
        isinstance(value, tf.Tensor) and value.shape.rank and value.shape[0] is not None
        for value in first
    )
    try:
        # A layer keeps the shape that it is built for, so that must be the real one.
        if not (is_static and has_unbuilt_layers(step.model)):
            return _with_hidden_batch_size(step, run, batch, num_local)
    except UnsupportedStepError:
        raise
    except Exception:  # if the cause is another, the second attempt raises it again
        _log.debug("The step needs a static batch size.", exc_info=True)
    step.restart()
    step.has_static_sizes = True
    step.has_read_sizes = True
    return run(batch)


def _with_hidden_batch_size(
    step: StepState, run: Callable[[Batch], _Result], batch: Batch, num_local: int
) -> _Result:
    local = tuple(distribute_utils.select_replica(replica, batch) for replica in range(num_local))
    flat = tf.nest.flatten(local)
    indices = [
        index
        for index, value in enumerate(flat)
        if isinstance(value, tf.Tensor) and value.shape.rank
    ]
    notes = graph_state()
    before = dict(notes)

    def reset_notes() -> None:
        notes.clear()
        notes.update(before)

    def analyzed_step(*tensors: tf.Tensor) -> tuple[_Result, tf.Tensor | None]:
        step.restart()  # a function that creates variables is traced twice
        reset_notes()
        replacements = dict(zip(indices, tensors, strict=True))
        hidden = tf.nest.pack_sequence_as(
            local, [replacements.get(index, value) for index, value in enumerate(flat)]
        )
        with recording_batch_size_reads(step):
            result = run(distribute_utils.regroup(hidden))
        if step.has_read_sizes:
            raise LookupError  # it got None, and may have gone another way than in one process
        return result, notes.get("barrier")

    samples = [flat[index] for index in indices]
    try:
        result, barrier = for_any_batch_size(analyzed_step, samples)(*samples)
    except BaseException:
        reset_notes()
        raise
    if barrier is not None:
        # What the outer graph sends after the step needs no barrier of its own.
        notes["barrier"] = barrier
    return result


def corrected(
    fn: Callable[..., object], step: StepState, replica: Replica
) -> Callable[..., object]:
    """Wraps a step function so that a replica runs it under a `Corrector`."""

    def run(*args: object, **kwargs: object) -> object:
        label_samples((args, kwargs))
        corrector = Corrector(replica)
        with using(corrector), contextlib.ExitStack() as stack:
            if tf.executing_eagerly():
                stack.enter_context(corrector.sources.recorder.recording())
            try:
                return _correct_outputs(corrector, step, fn(*args, **kwargs))
            except ValueError as error:
                # Keras wraps what a loss raises in an error of its own, about shapes.
                if isinstance(error.__cause__, UnsupportedStepError):
                    raise error.__cause__  # noqa: B904
                raise

    return run


def _correct_outputs(corrector: Corrector, step: StepState, outputs: object) -> object:
    """Corrects a replica's outputs to match those of one process.

    Predictions match directly. The logs of a custom step match after their weighted average.
    """
    if step.is_prediction:
        return tf.nest.map_structure(
            lambda value: corrector.exact(value).tensor if isinstance(value, tf.Tensor) else value,
            outputs,
        )
    if step.model is None or not step.averages or not isinstance(outputs, Mapping):
        return outputs
    with using(None):
        metrics = step.model.get_metrics_result().keys()
    logs = {name: value for name, value in outputs.items() if isinstance(value, tf.Tensor)}
    corrected_logs = {
        name: corrector.for_average(value).tensor
        for name, value in logs.items()
        if name not in metrics
    }
    # The results of the model's metrics are computed from their state over all replicas anyway; but
    # Keras 3 has a metric "loss" also for a step that never updates it.
    corrector.sources.reads_metrics = False
    if "loss" in logs.keys() & metrics:
        corrected_logs["loss"] = corrector.for_average(logs["loss"]).tensor
    return {**outputs, **corrected_logs}
