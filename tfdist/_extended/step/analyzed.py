"""Runs a step that has the user's code under the analysis of `tfdist.dataflow`."""

from __future__ import annotations

import contextlib
import logging
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import TypeVar

import tensorflow as tf
from tensorflow.python.distribute import distribute_utils
from tensorflow.python.framework import ops
from tensorflow.python.ops import array_ops

from tfdist._extended.step.step import Step
from tfdist._keras.running.user_code import is_library_module
from tfdist.collectives.executor import graph_notes
from tfdist.dataflow.conversions import Replica
from tfdist.dataflow.corrector import Corrector, using
from tfdist.dataflow.dependence import Dependence, Form
from tfdist.dataflow.errors import UnsupportedStepError
from tfdist.dataflow.operations import calling_back, for_any_batch_size, label

_log = logging.getLogger(__name__)
_Result = TypeVar("_Result")
Batch = tuple[object, ...]
"""The arguments of `Strategy.run`."""
_READS = ("shape", "numpy", "__len__", "__float__", "__int__")


def run_analyzed(step: Step, run: Callable[[Batch], _Result], batch: Batch, num_local: int) -> _Result:
    """Calls `run`, which runs the replicas on a batch.

    In a graph, the batch size is hidden from Python if the step allows it. `x.shape[0]` would be a constant like any other, and a
    sum divided by it could not be told from a sum divided by the global batch size. TensorFlow inlines the function that hides it,
    and knows the shapes again when it optimizes the graph.
    """
    step.is_analyzed = True
    if tf.executing_eagerly():
        step.has_static_sizes = True
        with calling_back(), _noting_reads(step):
            return run(batch)
    try:
        return _with_hidden_batch_size(step, run, batch, num_local)
    except UnsupportedStepError:
        raise
    except Exception:  # if the cause is another, the second attempt raises it again
        _log.debug("The step needs a static batch size.", exc_info=True)
    step.restart()
    step.has_static_sizes = step.has_read_sizes = True
    return run(batch)


def _with_hidden_batch_size(step: Step, run: Callable[[Batch], _Result], batch: Batch, num_local: int) -> _Result:
    local = tuple(distribute_utils.select_replica(replica, batch) for replica in range(num_local))
    flat = tf.nest.flatten(local)
    places = [place for place, each in enumerate(flat) if isinstance(each, tf.Tensor) and each.shape.rank]
    notes = graph_notes()
    before = dict(notes)

    def reset_notes() -> None:
        notes.clear()
        notes.update(before)

    def analyzed_step(*tensors: tf.Tensor) -> tuple[_Result, tf.Tensor | None]:
        step.restart()  # a function that creates variables is traced twice
        reset_notes()
        given = dict(zip(places, tensors, strict=True))
        hidden = tf.nest.pack_sequence_as(local, [given.get(place, each) for place, each in enumerate(flat)])
        return run(distribute_utils.regroup(hidden)), notes.get("met")

    samples = [flat[place] for place in places]
    try:
        result, barrier = for_any_batch_size(analyzed_step, samples)(*samples)
    except BaseException:
        reset_notes()
        raise
    if barrier is not None:
        notes["met"] = barrier  # what the outer graph sends after the step needs no barrier of its own
    return result


@contextlib.contextmanager
def _noting_reads(step: Step) -> Iterator[None]:
    """Notes whether the user's code takes a shape or a value out of an eager tensor."""
    cls = ops._EagerTensorBase
    originals = {name: vars(cls)[name] for name in _READS}

    def noting(read: Callable[[tf.Tensor], object]) -> Callable[[tf.Tensor], object]:
        def wrapper(tensor: tf.Tensor) -> object:
            frame = sys._getframe(1)
            while frame.f_back is not None and frame.f_code.co_name in ("shape", "int_shape", "size", "ndim"):
                frame = frame.f_back
            step.has_read_sizes |= not is_library_module(frame.f_globals.get("__name__", ""))
            return read(tensor)

        return wrapper

    for name, original in originals.items():
        setattr(cls, name, property(noting(original.__get__)) if isinstance(original, property) else noting(original))
    # Eagerly, `tf.size` makes a constant of a shape in Python, where it could not be followed.
    size = array_ops.size_internal

    def size_by_op(value: object, name: str | None = None, optimize: bool = True, out_type: tf.DType = tf.int32) -> tf.Tensor:
        is_eager = isinstance(value, cls) and tf.executing_eagerly()
        return tf.raw_ops.Size(input=value, out_type=out_type) if is_eager else size(value, name, optimize, out_type)

    array_ops.size_internal = size_by_op
    try:
        yield
    finally:
        array_ops.size_internal = size
        for name, original in originals.items():
            setattr(cls, name, original)


def corrected(fn: Callable[..., object], step: Step, replica: Replica) -> Callable[..., object]:
    """What each replica runs in place of the step's function."""

    def run(*args: object, **kwargs: object) -> object:
        for each in tf.nest.flatten((args, kwargs)):
            _label_samples(each)
        corrector = Corrector(replica)
        with using(corrector), corrector.sources.recorder.recording() if tf.executing_eagerly() else contextlib.nullcontext():
            try:
                return _correct_outputs(corrector, step, fn(*args, **kwargs))
            except ValueError as error:
                # Keras puts what a loss raises into an error of its own, about shapes.
                raise (error.__cause__ if isinstance(error.__cause__, UnsupportedStepError) else error)  # noqa: B904

    return run


def _label_samples(value: object) -> None:
    if isinstance(value, tf.Tensor) and value.shape.rank != 0:
        label(value, Dependence(Form.SAMPLES))
    elif isinstance(value, tf.RaggedTensor):
        for component in tf.nest.flatten(value, expand_composites=True):
            label(component, Dependence(Form.SAMPLES, is_regular=False, is_certain=False))
    elif isinstance(value, tf.SparseTensor):
        for component in (value.indices, value.values):
            label(component, Dependence(Form.SAMPLES, is_regular=False, is_certain=False))
        label(value.dense_shape, Dependence(Form.SIZE, degrees=(1.0, *[0.0] * ((value.shape.rank or 1) - 1))))


def _correct_outputs(corrector: Corrector, step: Step, outputs: object) -> object:
    """Predictions become those of one process, and the logs of a custom step values whose weighted average is."""
    if step.is_prediction:
        return tf.nest.map_structure(lambda each: corrector.exact(each).tensor if isinstance(each, tf.Tensor) else each, outputs)
    if step.model is None or not step.averages or not isinstance(outputs, Mapping):
        return outputs
    with using(None):
        metrics = step.model.get_metrics_result().keys()
    logs = {name: value for name, value in outputs.items() if isinstance(value, tf.Tensor)}
    found = {name: corrector.for_average(value).tensor for name, value in logs.items() if name not in metrics}
    # The results of the model's metrics are computed from their state over all replicas anyway; but Keras 3 has a metric "loss"
    # also for a step that never updates it.
    corrector.sources.reads_metrics = False
    if "loss" in logs.keys() & metrics:
        found["loss"] = corrector.for_average(logs["loss"]).tensor
    return {**outputs, **found}
