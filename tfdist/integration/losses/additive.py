"""Proves that a metric only adds sums over samples to its state.

Each replica may then update the metric with its own samples.
"""

from collections.abc import Callable, Sequence

import tensorflow as tf

from tfdist.dataflow import sizes
from tfdist.dataflow.analysis import Analysis
from tfdist.dataflow.conversions import CannotConvertError
from tfdist.dataflow.dependence import Dependence, Form
from tfdist.dataflow.operations import for_any_batch_size, label
from tfdist.dataflow.sources import is_metric_state, Sources
from tfdist.errors import UnsupportedStepError

_WRITES = ("AssignAddVariableOp", "AssignSubVariableOp", "AssignVariableOp")


def is_additive(update: Callable[..., object], samples: Sequence[tf.Tensor]) -> bool:
    """Returns whether `update(*samples)` only adds sums; False if there is any doubt.

    It traces the update for batches of any size, without running it.
    """

    def traced(*tensors: tf.Tensor) -> None:
        for tensor in tensors:
            label(tensor, Dependence(Form.SAMPLES))
        update(*tensors)

    try:
        graph = for_any_batch_size(traced, samples).get_concrete_function().graph
    except Exception:  # user code may need values, or a static batch size
        return False
    sources = Sources()
    doubts = list[str]()
    analysis = Analysis(sources, doubts.append)
    uses = [op for op in graph.get_operations() if op.type != "ReadVariableOp" and _has_effect(op)]
    try:
        adds_sums = all(_adds_a_sum(op, analysis, sources) for op in uses)
    except (CannotConvertError, UnsupportedStepError):
        return False
    return bool(uses) and adds_sums and not doubts and not analysis.has_guessed


def _has_effect(op: tf.Operation) -> bool:
    return "PyFunc" in op.type or any(tensor.dtype == tf.resource for tensor in op.inputs)


def _adds_a_sum(op: tf.Operation, analysis: Analysis, sources: Sources) -> bool:
    if op.type not in _WRITES or not is_metric_state(sources.handle(op.inputs[0])):
        return False
    added = op.inputs[1]
    if op.type == "AssignVariableOp":  # Keras 3 adds by `assign(variable + value)`
        total = _origin(added)
        others = [operand for operand in total.inputs if not _reads(_origin(operand), op.inputs[0])]
        if total.type not in ("Add", "AddV2") or len(others) != 1:
            return False
        (added,) = others
    dependence = analysis.resolve(added).dependence
    if dependence.form is Form.SIZE:
        dependence = sizes.as_number(dependence)
    is_sum = (
        dependence.form in (Form.PARTIAL, Form.SHARED)
        and dependence.scale == (1, 1)
        and not dependence.doubt
    )
    return dependence.is_zero or is_sum


def _origin(tensor: tf.Tensor) -> tf.Operation:
    while tensor.op.type in ("Cast", "Identity"):
        tensor = tensor.op.inputs[0]
    return tensor.op


def _reads(op: tf.Operation, handle: tf.Tensor) -> bool:
    return op.type == "ReadVariableOp" and op.inputs[0] is handle
