"""What a per-replica step assumes of an operation for which the partitioner would gather.

Such a step cannot gather, and most of these operations do treat each sample alone, as a Python
function that augments images does. So the step continues, always with a warning.
"""

from collections.abc import Sequence

import tensorflow as tf

from tfdist.graph.traversal import user_line
from tfdist.per_replica.dataflow.dependence import Dependence, Form
from tfdist.per_replica.dataflow.flow import Effect, Flow
from tfdist.per_replica.dataflow.operations import Operation

DECLARED = "it is declared per-sample"
"""The one assumption that needs no warning."""
COMPOSITE = "operations on its ragged or sparse inputs are assumed to treat each sample alone"
ARGUMENT = "an argument of a nested tf.function is assumed to hold samples"

# The length of their results depends on values.
_IRREGULAR = frozenset(
    (
        "DynamicPartition RaggedRange RaggedTensorToSparse StringSplit StringSplitV2 Unique "
        "UniqueV2 Where"
    ).split()
)
_SELECTING = ("GatherNd", "GatherV2", "Range", "Slice", "Split", "SplitV", "StridedSlice")
_RESIZING = ("ConcatV2", "Slice", "Split", "SplitV", "StridedSlice", "Tile")


def warning_about(operation: Operation) -> str:
    """Returns the reason to give for assuming that an operation is per-sample."""
    name = operation.type
    if isinstance(operation, tf.Operation):
        name += f" at {user_line(operation)}"
    if operation.type in _SELECTING:
        return f"{name} may select samples by position, and each replica has only its own"
    return lacks_rule(name)


def lacks_rule(name: str) -> str:
    """Returns that reason for an operation of which nothing is known."""
    return (
        f"{name} is assumed to treat each sample alone, which no rule shows (if it does, wrap it "
        "in tfdist.per_sample)"
    )


def assume_per_sample(operation: Operation, inputs: Sequence[Dependence], index: int) -> Flow:
    """Assumes that samples stay on their axis, or else move to the first that can hold them."""
    if operation.type in _IRREGULAR:
        return Flow(Effect.KEPT, is_assumed=True, is_regular=False)
    axis = _axis(operation, inputs, index)
    if axis is None:
        return Flow(Effect.UNKNOWN)
    is_regular = all(each.is_regular for each in inputs)
    return Flow(Effect.KEPT, axis, is_assumed=True, is_regular=is_regular)


def _axis(operation: Operation, inputs: Sequence[Dependence], index: int) -> int | None:
    output = operation.outputs[index]
    shape = output.shape
    args = [arg for arg, each in enumerate(inputs) if each.form is Form.SAMPLES]
    if shape.rank == 0 and output.dtype != tf.variant:
        return None
    if not args:
        return shape.as_list().index(None) if shape.rank and None in shape.as_list() else 0

    # A recurrent layer's loop holds the samples in a list over time, which says more than its
    # initial state.
    lists = [arg for arg in args if operation.inputs[arg].dtype == tf.variant]
    arg = (lists or args)[0]
    axis = inputs[arg].axis
    given = operation.inputs[arg].shape
    if output.dtype == tf.variant:
        return 1 if "While" in operation.type and not lists else axis
    if shape.rank is None or (operation.type in _RESIZING and shape.rank == given.rank):
        return axis

    size = given[axis] if axis < (given.rank or 0) else None
    if operation.type == "Reshape" and axis == 0 and size is not None:
        return 0
    first = 1 if operation.type == "TensorListStack" and axis else 0
    possible = [other for other in range(first, shape.rank) if shape[other] in (None, size)]
    if not possible:
        return None if size is None else 0
    return axis if axis in possible else possible[0]
