"""Finds the lookups behind a sparse gradient, and whether the samples of a batch share them."""

from collections.abc import Callable, Collection

import tensorflow as tf

from tfdist.comm.slices import Lookup, note_lookups, Sharing
from tfdist.graph.op_types import (
    CASTS,
)
from tfdist.per_replica.dataflow.analysis import Analysis
from tfdist.per_replica.dataflow.operations import Operation, Recorder
from tfdist.per_replica.dataflow.sizes import MEASURES
from tfdist.per_replica.dataflow.sources import Sources

_REPEATS = ("BroadcastTo", "Fill", "Tile")
_NESTED = (
    "it looks up a table several times within a nested tf.function, which hides whether the "
    "samples share a lookup"
)
_AMBIGUOUS = (
    "it looks up constant indices as long as the local batch, which may be one for each sample "
    "or shared by all"
)


class LookupFinder:
    """Classifies the lookups of one replica.

    Args:
        recorder: Knows the operations behind tensors.
        is_invariant: Whether a tensor depends neither on the samples nor, as far as can be seen, on
            their number.
        static_count: The local batch size if Python could read it from shapes, so that it may hide
            in constants.
        warn: Is called with the reason why a result may differ from one process.
    """

    def __init__(
        self,
        recorder: Recorder,
        is_invariant: Callable[[tf.Tensor], bool],
        static_count: int | None,
        warn: Callable[[str], None],
    ) -> None:
        self._recorder, self._is_invariant = recorder, is_invariant
        self._static_count, self._warn = static_count, warn

    def find(self, indices: tf.Tensor) -> list[Lookup]:
        """Returns the lookups in a gradient's indices, where TensorFlow has concatenated them."""
        source = self._recorder.producer(self._behind(indices, CASTS))
        if source is not None and source.type == "ConcatV2":
            return [lookup for part in source.inputs[:-1] for lookup in self.find(part)]
        sharing = self._sharing(indices)
        if sharing is Sharing.PER_SAMPLE and self._is_joined_in_function(indices):
            self._warn(_NESTED)
        return [Lookup(indices, sharing)]

    def _is_joined_in_function(self, indices: tf.Tensor) -> bool:
        """Returns whether a nested `tf.function` has concatenated several lookups' indices."""
        indices = self._behind(indices, CASTS)
        if not tf.is_symbolic_tensor(indices):
            return False
        if not indices.op.type.endswith("PartitionedCall"):
            return bool(indices.op.type == "ConcatV2")
        function = indices.graph._get_function(indices.op.get_attr("f").name)
        return self._is_joined_in_function(function.graph.outputs[indices.value_index])

    def _sharing(self, indices: tf.Tensor) -> Sharing:
        origin = self._behind(indices, (*CASTS, "Reshape"))
        source = self._recorder.producer(origin)
        if self._is_invariant(indices):
            return Sharing.PER_SAMPLE if self._is_tiled(indices) else Sharing.SHARED
        # Keras 3 wraps negative indices around.
        if source is not None and source.type == "SelectV2":
            origin = self._behind(source.inputs[2], CASTS)
            source = self._recorder.producer(origin)
        if source is not None and source.type.startswith("Unique") and origin is source.outputs[0]:
            return Sharing.UNIQUE
        return Sharing.PER_SAMPLE

    def _is_tiled(self, indices: tf.Tensor) -> bool:
        """Whether constant indices were repeated for each sample by a static batch size."""
        count = self._static_count
        if count is None:
            return False
        operations = _value_sources(self._recorder, indices)
        is_repeated = any(
            op.type in _REPEATS and _has_rows(op.outputs[0], count) for op in operations
        )
        flatten = self._recorder.producer(self._behind(indices, CASTS))
        looked_up = (
            flatten.inputs[0] if flatten is not None and flatten.type == "Reshape" else indices
        )
        if not is_repeated and not _has_rows(looked_up, count):
            return False
        self._warn(_AMBIGUOUS)
        if is_repeated:
            return True
        if looked_up.shape.rank == 1:
            return all(op.type != "Range" for op in operations)
        # Neither broadcast over the batch, nor pairs of positions.
        return count > 1 and looked_up.shape[1] != count

    def _behind(self, tensor: tf.Tensor, kinds: Collection[str]) -> tf.Tensor:
        while (
            operation := self._recorder.producer(tensor)
        ) is not None and operation.type in kinds:
            tensor = operation.inputs[0]
        return tensor


def note_lookups_in_graph(
    gradient: tf.IndexedSlices, static_count: int | None, warn: Callable[[str], None]
) -> None:
    """Records a gradient's lookups in an unanalyzed step, where any input may hold samples."""
    sources = Sources()

    def is_constant(indices: tf.Tensor) -> bool:
        return not any(map(_is_input, _value_sources(sources.recorder, indices)))

    def is_invariant(indices: tf.Tensor) -> bool:
        return is_constant(indices) and (
            indices.shape.is_fully_defined() or Analysis(sources, warn).is_invariant(indices)
        )

    lookups = LookupFinder(sources.recorder, is_invariant, static_count, warn).find(
        gradient.indices
    )
    # All ranks must decide alike, although their static shapes differ.
    if any(sharing is Sharing.UNIQUE or is_constant(indices) for indices, sharing in lookups):
        note_lookups(gradient, lookups)


def _is_input(operation: tf.Operation) -> bool:
    if operation.type == "Placeholder":
        return bool(operation.outputs[0].dtype != tf.resource)
    return bool(operation.op_def.is_stateful) and operation.type not in (
        "ReadVariableOp",
        "ResourceGather",
        "VariableShape",
    )


def _has_rows(tensor: tf.Tensor, count: int) -> bool:
    return bool(tensor.shape.rank) and tensor.shape[0] == count


def _value_sources(recorder: Recorder, tensor: tf.Tensor) -> set[Operation]:
    """The operations whose values, and not only whose shapes, enter a tensor."""
    operations: set[Operation] = set()
    waiting = [tensor]
    while waiting:
        operation = recorder.producer(waiting.pop())
        if operation is not None and operation not in operations:
            operations.add(operation)
            if operation.type not in (*MEASURES, "OnesLike", "ZerosLike"):
                waiting += operation.inputs
    return operations
