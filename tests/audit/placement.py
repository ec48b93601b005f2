"""Places a traced step as TensorFlow would on GPUs, and follows its large tensors.

The step is traced on logical CPUs: CPU:0 stands for the host, and the replicas' devices for GPUs. The rules of the placer are:

    an operation on a variable        the variable's device
    one that names a device           that device
    Shape, Size, Rank                 the device of their input
    any other                         the device of the enclosing call, else the first GPU
    without a GPU kernel              the host

A kernel may keep some arguments in host memory, as most do with int32. Waits are followed along data and control edges.
The result of a condition is that of its first branch, which for the global batch size is a batch that divides evenly.
"""

import dataclasses
import re
from typing import NamedTuple

import numpy as np
import tensorflow as tf

from tests.audit.kernels import host_arguments
from tfdist.xla.placement import _functions_of, needed_operations, short_name

HOST = "CPU:0"
LARGE = 512
"""A tensor of this many floats or bytes counts as a gradient; the audited batches and metrics are smaller."""
_METADATA = ("Shape", "ShapeN", "Size", "Rank")
_IN_MODEL = re.compile(r"(^|/)(gradient_tape|model)(_\d+)?/")
"""One process has the copies within the forward and backward pass too."""
_PYTHON = ("PyFunc", "PyFuncStateless", "EagerPyFunc")
_SIZED_BY_VALUES = ("DynamicPartition", "Unique", "Where")
"""Their GPU kernels copy the size of the result to the host."""
_BACKWARD = re.compile(r"(^|/)gradient_tape(_\d+)?/")


class Value(NamedTuple):
    """Where a tensor is (None if anywhere, as a constant or the batch), and the host's work that it has waited for."""

    device: str | None = None
    is_large: bool = False
    waits: frozenset = frozenset()


@dataclasses.dataclass
class Audit:
    """What was found in the graphs that were added.

    Attributes:
        gpus: The devices that stand for GPUs.
        faults: A line for each large tensor that reaches host memory, or another GPU without a collective.
        waits: The Python calls and copies to the host that work on a large tensor waits for, in the graph with the most.
        early_waits: Those of them that the backward pass waits for, likewise.
        collectives: How many collective operations there are.
    """

    gpus: list[str]
    faults: list[str] = dataclasses.field(default_factory=list)
    waits: frozenset = frozenset()
    early_waits: frozenset = frozenset()
    collectives: int = 0

    def add(self, graph):
        variables = {inner.name: short_name(outer.device) for outer, inner in graph.captures if outer.dtype == tf.resource}
        self._waits, self._early = set(), set()
        self._walk(graph, [Value(variables.get(tensor.name)) for tensor in graph.inputs], self.gpus[0])
        self.waits = max(frozenset(self._waits), self.waits, key=len)
        self.early_waits = max(self.early_waits, frozenset(self._early), key=len)

    def _walk(self, graph, inputs, default, before=frozenset()):
        """The results of a graph that starts after the waits `before`, and all waits that precede its end."""
        values, finished = {tensor.name: value for tensor, value in zip(graph.inputs, inputs, strict=True)}, {}
        for op in needed_operations(graph):
            given = [values[tensor.name] for tensor in op.inputs]
            after = before.union(*(finished.get(control, ()) for control in op.control_inputs))
            results, finished[op] = (self._call if _functions_of(op) else self._run)(op, given, default, after)
            values.update(zip((tensor.name for tensor in op.outputs), results, strict=False))
        return [values[tensor.name] for tensor in graph.outputs], before.union(*finished.values())

    def _call(self, op, given, default, after):
        if "If" in op.type or "Case" in op.type:
            after |= self._moved(op, op.inputs[0], given[0], HOST)
        if "_XlaMustCompile" in op.node_def.attr:  # it starts when it has all its inputs
            after = after.union(*(value.waits for value in given))
        finished = after
        for name in reversed(_functions_of(op)):
            body = op.graph._get_function(name).graph
            results, waits = self._walk(body, given[len(given) - len(body.inputs) :], short_name(op.device) or default, after)
            finished |= waits
        return given if "While" in op.type else results, finished

    def _run(self, op, given, default, after):
        if op.type in ("Const", "NoOp"):
            return [Value(waits=after)], after
        if op.type == "Identity" and (op.inputs[0].dtype == tf.resource or not op.device):  # Grappler removes it
            return [given[0]._replace(waits=given[0].waits | after)], given[0].waits | after
        self.collectives += op.type.startswith(("Collective", "Horovod"))
        variables = [value.device for tensor, value in zip(op.inputs, given, strict=True) if tensor.dtype == tf.resource]
        follows = [given[0].device] if op.type in _METADATA else []
        device = next(filter(None, [*variables, short_name(op.device), *follows, default]))
        on_host = set() if op.type.startswith("Horovod") else host_arguments(op)  # its wheel for NCCL has a kernel for each
        device = HOST if on_host is None or device not in self.gpus else device

        def memories(arguments):
            return [HOST if device == HOST or name in on_host else device for name in _names(op, arguments)]

        reports_size = op.type in _SIZED_BY_VALUES and device != HOST and not _IN_MODEL.search(op.name)
        waits = after | {op.name} if op.type in _PYTHON or reports_size else after
        for tensor, value, memory in zip(op.inputs, given, memories(op.op_def.input_arg), strict=True):
            waits |= self._moved(op, tensor, value, memory)
        follows_large = any(value.is_large for value in given) or op.type in ("ResourceGather", "UnsortedSegmentSum")
        follows_large &= not _takes_one_element(op)
        results = zip(op.outputs, memories(op.op_def.output_arg), strict=True)
        results = [Value(memory, _is_large(tensor, follows_large), waits) for tensor, memory in results]
        if device != HOST and any(value.is_large for value in (*given, *results)):
            self._waits |= waits
            self._early |= waits if _BACKWARD.search(op.name) else set()
        if device == HOST and any(result.is_large for result in results):
            self.faults.append(f"{op.type} {op.name} computes {op.outputs[0].shape} on the host")
        return results, waits

    def _moved(self, op, tensor, value, memory):
        """Notes a copy of a large tensor; returns what the reader has waited for."""
        if value.device in (None, memory) or tensor.dtype == tf.resource:
            return value.waits
        if value.is_large:
            self.faults.append(f"{tensor.name} {tensor.shape} is copied from {value.device} to {memory}, for {op.type} {op.name}")
        return value.waits | {tensor.name} if memory == HOST and not _IN_MODEL.search(tensor.name) else value.waits


def _is_large(tensor, follows_large):
    if not tensor.dtype.is_floating and tensor.dtype not in (tf.int8, tf.uint8):
        return False
    count = tensor.shape.num_elements()
    return follows_large if count is None else count >= LARGE


def _takes_one_element(op):
    """Whether it is `flat[:1]`, whose length TensorFlow does not know if `flat` may be empty."""
    return op.type == "StridedSlice" and op.inputs[0].shape.rank == 1 and np.array_equal(tf.get_static_value(op.inputs[2]), [1])


def _names(op, arguments):
    """The name of the argument to which each input or output belongs."""
    for argument in arguments:
        count = op.get_attr(argument.number_attr) if argument.number_attr else 1
        yield from [argument.name] * (len(op.get_attr(argument.type_list_attr)) if argument.type_list_attr else count)
