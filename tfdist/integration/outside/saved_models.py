"""Calls of a loaded SavedModel outside of distributed steps."""

from collections.abc import Sequence

import tensorflow as tf
from tensorflow.python.framework import auto_control_deps_utils
from tensorflow.python.saved_model import load
from tensorflow.python.saved_model.save_context import in_save_context

from tfdist._compat.patches import Patch, patch
from tfdist.attached import Field, Record
from tfdist.integration.outside.primary import is_outside_step, mirroring
from tfdist.integration.variables import MirroredVariable, OnReadVariable


class _GraphInfo(Record):
    """The indices of the variables that a loaded function only reads."""

    read_only = Field[set[int]]()


@patch(
    "Outside of replicas, TensorFlow gives a loaded function placeholders for its variables.",
    targets={"tensorflow.python.saved_model.load._WrapperFunction": ["_call_flat"]},
)
def patch_loaded_functions(patch: Patch) -> None:
    """Calls loaded functions on the primary copies of their variables."""
    call = load._WrapperFunction._call_flat

    def call_on_primary(
        self: tf.types.experimental.ConcreteFunction,
        args: Sequence[tf.Tensor],
        captured_inputs: Sequence[tf.Tensor | tf.Variable],
    ) -> object:
        if in_save_context():
            return call(self, args, captured_inputs)

        captures = list(captured_inputs)
        mirrored = []
        for index, variable in enumerate(captured_inputs):
            is_distributed = isinstance(variable, MirroredVariable | OnReadVariable)
            if not is_distributed or not is_outside_step(variable.distribute_strategy):
                continue
            captures[index] = variable.primary_copy.handle
            is_written = len(args) + index not in _read_only_inputs(self.graph)
            if is_written or isinstance(variable, OnReadVariable):
                mirrored.append(variable)

        with mirroring(mirrored):
            return call(self, args, captures)

    patch.set(load._WrapperFunction, "_call_flat", call_on_primary)


def _read_only_inputs(graph: tf.Graph) -> set[int]:
    """Returns the indices of the variables among a function's inputs that it never writes."""
    if not _GraphInfo.read_only.is_set(graph):
        indices = auto_control_deps_utils.get_read_only_resource_input_indices_graph(graph)
        _GraphInfo(graph).read_only = set(indices)
    return _GraphInfo(graph).read_only
