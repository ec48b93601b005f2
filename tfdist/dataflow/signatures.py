"""Reads what an operation does to the batch axis from its rule in `tfdist.spmd`."""

from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist.dataflow.flow import Batched, Effect, Flow, REDUCTIONS
from tfdist.dataflow.operations import Operation
from tfdist.spmd.operands import MAX_CONTENTS, Operands, UnknownError
from tfdist.spmd.placement import Batch, Multiple
from tfdist.spmd.program import Value
from tfdist.spmd.rules import RULES

# Along the batch axis, these are certain to combine samples. Of others, a rule only fails to show
# that they do not.
_MIXING = ("Cumprod", "Cumsum", "LogSoftmax", "ReverseV2", "Roll", "Softmax", "TopKV2")


def follow_signature(operation: Operation, batched: Sequence[Batched], index: int) -> Flow | None:
    """Returns the batch axis of one output; None if no rule tells."""
    rule = RULES.get(operation.type)
    if rule is None:
        return None
    try:
        signature = rule.signature(Operands(operation, _values(operation, batched)))
    except UnknownError:
        return None

    labels = {signature.label_of(source.arg, source.axis) for source in batched}
    if None in labels:
        if operation.type not in _MIXING:
            return None
        if operation.inputs[0].dtype.is_floating:
            return Flow(Effect.COMPARED)
        # Integers along the batch axis are bookkeeping, such as the offsets of a ragged tensor.
        return Flow(Effect.KEPT, batched[0].axis, is_certain=False)
    if len(labels) > 1:
        return Flow(Effect.COMPARED)

    (label,) = labels
    if label in signature.outputs[index]:
        return Flow(Effect.KEPT, signature.outputs[index].index(label))
    if signature.reduction in REDUCTIONS:
        return Flow(REDUCTIONS[signature.reduction])
    return None


def _values(operation: Operation, batched: Sequence[Batched]) -> list[Value]:
    """Describes the inputs without the local batch size, so that all replicas decide alike."""
    batch_axes = {source.arg: source.axis for source in batched}
    length = Multiple(Batch(0))
    values = []
    for arg, tensor in enumerate(operation.inputs):
        value = Value.of(tensor)
        size = tensor.shape.num_elements()
        if operation.type == "Transpose" and arg == 0 and value.shape is None:
            value.shape = Value.of(operation.outputs[0]).shape  # its rule needs only the rank
        elif arg in batch_axes and value.shape:
            axis = batch_axes[arg]
            value.shape = (*value.shape[:axis], length, *value.shape[axis + 1 :])
        elif tensor.dtype.is_integer and size is not None and size <= MAX_CONTENTS:
            constant = tf.get_static_value(tensor)
            if constant is not None:
                value.contents = np.asarray(constant).astype(object)
        values.append(value)
    return values
