"""The starting points of the analysis: constants, captures, function arguments and variables."""

import contextlib
import re
from collections.abc import Callable, Iterator

import numpy as np
import tensorflow as tf

from tfdist.attached import Field, Record
from tfdist.graph.traversal import called_graphs
from tfdist.per_replica.dataflow.assumptions import ARGUMENT
from tfdist.per_replica.dataflow.dependence import Dependence, Form
from tfdist.per_replica.dataflow.flow import Flow
from tfdist.per_replica.dataflow.operations import label, label_of, Operation, Recorder

_BACKWARD = re.compile(r"(^|/)(gradient_tape|gradients(_\d+)?)/")
_STATE = Dependence(is_state=True)


class _HandleInfo(Record):
    """The handle of a variable's copy."""

    is_summed = Field[bool](False)


class Sources:
    """What is known of a step's tensors without following operations.

    Attributes:
        recorder: Records the step if it runs eagerly.
        has_read_sizes: Returns whether Python constants may have been computed from the local
            batch.
        reads_metrics: Whether a metric's state is taken for the partial sum that it is; else it is
            left alone.
        declared: The operations of functions that are declared per-sample.
        flows: The effects of loops and branches, which are costly to follow again.
    """

    def __init__(self, has_read_sizes: Callable[[], bool] = lambda: False) -> None:
        self.has_read_sizes = has_read_sizes
        self.recorder = Recorder(self._note_read)
        self.reads_metrics = True
        self.declared: set[Operation] = set()
        self.flows: dict[tuple[Operation, int, tuple[Dependence, ...]], Flow] = {}
        self._written: dict[int, Dependence] = {}
        self._captures: dict[tf.Graph, dict[int, tf.Tensor]] = {}

    @contextlib.contextmanager
    def declaring_per_sample(self, arguments: object) -> Iterator[None]:
        """Declares the operations in here per-sample, unless they use other tensors of the step."""
        start = len(self.recorder.operations())
        yield
        operations = set(self.recorder.operations()[start:])
        given = set(map(id, tf.nest.flatten(arguments, expand_composites=True)))
        for operation in operations:
            for tensor in operation.inputs:
                if id(tensor) in given or tensor.dtype == tf.resource:
                    continue
                producer = self.recorder.producer(tensor)
                if producer and producer not in operations and producer.type != "Const":
                    return
        self.declared |= operations

    def captured(self, tensor: tf.Tensor) -> tf.Tensor | None:
        """Returns the outer tensor that a function's placeholder or constant captures, if any."""
        graph = tensor.graph
        known = self._captures.get(graph, {})
        if id(tensor) not in known and len(known) != len(getattr(graph, "internal_captures", ())):
            known = self._captures[graph] = {id(inner): outer for outer, inner in graph.captures}
        outer = known.get(id(tensor))
        return outer if isinstance(outer, tf.Tensor) else None

    def of_leaf(self, tensor: tf.Tensor, operation: Operation | None) -> Dependence:
        """The dependence of a constant, an argument, or the value of a variable."""
        if operation is not None and operation.type == "ReadVariableOp":
            handle = self.handle(operation.inputs[0])
            if self.reads_metrics and is_metric_state(handle):
                return Dependence(Form.PARTIAL, degree=1)
            return (
                self._written.get(id(handle), _STATE) if tf.is_symbolic_tensor(tensor) else _STATE
            )
        if operation is not None and operation.type == "Placeholder":
            # An argument of a function that is being traced: its caller is not known yet.
            is_batch = tensor.shape.rank is None or (
                tensor.shape.rank > 0 and tensor.shape[0] is None
            )
            return (
                Dependence(Form.SAMPLES, assumption=ARGUMENT)
                if is_batch and tensor.dtype != tf.resource
                else Dependence()
            )
        is_number = tensor.shape.num_elements() == 1 and (
            tensor.dtype.is_floating or tensor.dtype.is_integer
        )
        return Dependence(
            is_constant=True, is_zero=is_number and not np.any(tf.get_static_value(tensor))
        )

    def handle(self, tensor: tf.Tensor) -> tf.Tensor:
        """The eager handle of a variable, given the one of a graph."""
        while tf.is_symbolic_tensor(tensor) and (outer := self.captured(tensor)) is not None:
            tensor = outer
        return tensor

    def note_write(self, handle: tf.Tensor, dependence: Dependence) -> None:
        """From now on, this replica's copy of a variable holds something of its own samples."""
        before, graph = (self._written.get(id(handle), _STATE), tf.compat.v1.get_default_graph())
        while not tf.executing_eagerly() and hasattr(graph, "outer_graph"):
            inner = graph.function_captures.by_val_internal.get(id(handle))
            for operation in () if inner is None else inner.consumers():
                if operation.type == "ReadVariableOp" and label_of(operation.outputs[0]) is None:
                    label(operation.outputs[0], before)
            graph = graph.outer_graph
        self._written[id(handle)] = dependence

    def _note_read(self, operation: Operation) -> None:
        if (dependence := self._written.get(id(operation.inputs[0]))) is not None:
            label(operation.outputs[0], dependence)

    @staticmethod
    def called_graphs(operation: Operation) -> list[tf.Graph]:
        """Returns the graphs of an operation's branches or loop body; empty if they are unknown."""
        graphs = called_graphs(operation) if isinstance(operation, tf.Operation) else []
        graphs = graphs[1:] if "While" in operation.type else graphs
        is_known = all(
            graph is not None and len(graph.outputs) >= len(operation.outputs) for graph in graphs
        )
        return graphs if is_known else []

    @staticmethod
    def is_gradient(operation: Operation) -> bool:
        """Whether an operation is part of a backward pass."""
        return bool(_BACKWARD.search(operation.name))


def declare_metric_state(handle: tf.Tensor) -> None:
    """Marks a handle as a replica's copy of a variable that is summed over replicas on read."""
    _HandleInfo(handle).is_summed = True


def accesses_metric_state(op: tf.Operation) -> bool:
    """Returns whether the variable that an operation reads or writes is metric state."""
    return is_metric_state(Sources().handle(op.inputs[0]))


def is_metric_state(handle: tf.Tensor) -> bool:
    """Whether `declare_metric_state` was called for a handle."""
    return _HandleInfo(handle).is_summed
