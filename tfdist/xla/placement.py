"""Decides for each operation of a traced step whether XLA compiles it, and for which device."""

import dataclasses
import functools
from collections.abc import Sequence
from typing import NamedTuple

import tensorflow as tf
from tensorflow.python.framework import kernels

from tfdist.graph.op_types import CONTROL_FLOW
from tfdist.graph.traversal import function_names, needed_operations
from tfdist.xla.scopes import Outside, reason_of

# The shapes of their results depend on values.
_DYNAMIC = frozenset(
    (
        "DynamicPartition",
        "ListDiff",
        "Unique",
        "UniqueV2",
        "UniqueWithCounts",
        "UniqueWithCountsV2",
        "Where",
    )
)
_SHAPE_INPUTS = {"BroadcastTo": 1, "ScatterNd": 2, "UnsortedSegmentSum": 2}
"""For each operation type, the index of the input that sets the result's number of rows."""
_STATIC_INPUTS = {**_SHAPE_INPUTS, "Fill": 0, "OneHot": 1, "Range": 1, "Reshape": 1, "Tile": 1}
"""For each operation type, the index of an input whose value XLA must know when it compiles."""
_LAYER_KERNELS = frozenset(("BatchMatMulV2", "BiasAdd", "Conv2D", "Conv3D", "Einsum", "MatMul"))
LIBRARY_CALLS = ("BatchMatMul", "Conv", "DepthwiseConv", "Einsum", "MatMul")
"""The prefixes of the operation types that call cuBLAS or cuDNN, whose inputs XLA must store."""
READS_SHAPE_ONLY = frozenset(
    (
        "OnesLike",
        "Rank",
        "Shape",
        "ShapeN",
        "Size",
        "TensorListElementShape",
        "TensorListLength",
        "ZerosLike",
    )
)


class Input(NamedTuple):
    """A graph input: its device if it is a variable, and whether its shape varies by step."""

    device: str | None
    is_dynamic: bool = False


@dataclasses.dataclass(eq=False)
class Placed:
    """An operation with its placement.

    Attributes:
        node: A copy of its definition.
        device: Where it runs, as "GPU:0"; None if anywhere.
        reason: Why it runs outside of XLA; None if it is compiled.
        bodies: The placed functions that it calls, by name.
        is_cut: Whether its `bodies` are divided into segments, instead of being compiled with it as
            a whole.
        is_unsupported: Whether it is the user's, and XLA cannot compile it.
    """

    op: tf.Operation
    node: tf.compat.v1.NodeDef
    device: str | None
    reason: Outside | None
    bodies: dict[str, "PlacedGraph"] = dataclasses.field(default_factory=dict)
    is_cut: bool = False
    is_unsupported: bool = False


class PlacedGraph:
    """The operations that a function graph runs, in topological order, without its inputs.

    Args:
        graph: The graph.
        inputs: One for each of its inputs.
        replicas: The devices of the replicas. Operations on other devices are not compiled.
        default: The device for an operation that names no device and gets none from its inputs.
    """

    def __init__(
        self, graph: tf.Graph, inputs: Sequence[Input], replicas: Sequence[str], default: str
    ) -> None:
        self.graph = graph
        self._replicas = replicas
        self._default = default
        self._variables = {
            tensor.name: spec.device for tensor, spec in zip(graph.inputs, inputs, strict=True)
        }
        self._dynamic = {
            tensor.name
            for tensor, spec in zip(graph.inputs, inputs, strict=True)
            if spec.is_dynamic
        }
        self.operations: dict[tf.Operation, Placed] = {}
        self.final_waits: set[tf.Operation] = set()
        # A small eager tensor is captured as a constant, which segments copy like any other.
        captured = [tensor.op for tensor in graph.inputs if tensor.op.type == "Const"]
        for op in (*captured, *needed_operations(graph)):
            self.operations[op] = self._place(op)

    def leave_out_final_wait(self) -> None:
        """Excludes from XLA the operations that make a function's results wait for side effects.

        After a side effect on the host, those operations would begin another segment, and the
        weight update would move into that segment.
        """
        for tensor in self.graph.outputs:
            waits = [op for op in tensor.op.control_inputs if op.type == "NoOp"]
            if waits and tensor.op.type == "Identity":
                self.final_waits.update(waits)
                for op in (tensor.op, *waits):
                    placed = self.operations[op]
                    if placed.reason is None:
                        placed.reason = Outside.HOST
                        placed.node.device = f"/device:{placed.device}"

    def unsupported(self) -> list[tf.Operation]:
        """Returns the user's operations that XLA cannot compile, also in called functions."""
        operations = [placed.op for placed in self.operations.values() if placed.is_unsupported]
        for placed in self.operations.values():
            if placed.is_cut:
                for body in placed.bodies.values():
                    operations += body.unsupported()
        return operations

    def computed_shapes(self) -> list[tf.Operation]:
        """Returns compiled operations whose shapes depend on the values of activations.

        The compiler fails on these. Values are not followed into or out of called functions.
        """
        operations = []
        activations: set[str] = set()
        for op, placed in self.operations.items():
            if placed.reason is None or placed.is_cut:
                for body in placed.bodies.values():
                    operations += body.computed_shapes()
            if placed.reason is not None or placed.bodies or op.type in READS_SHAPE_ONLY:
                continue

            if op.type in _STATIC_INPUTS and op.inputs[_STATIC_INPUTS[op.type]].name in activations:
                operations.append(op)
            for index, output in enumerate(op.outputs):
                sources = [op.inputs[index]] if op.type == "IdentityN" else op.inputs
                is_derived = any(tensor.name in activations for tensor in sources)
                if is_derived or op.type in _LAYER_KERNELS:
                    activations.add(output.name)
        return operations

    def _place(self, op: tf.Operation) -> Placed:
        node = op.node_def
        placed = Placed(op, node, self._device_of(op), reason_of(node))
        self._variables.update(
            (output.name, placed.device) for output in op.outputs if output.dtype == tf.resource
        )
        placed.bodies = self._place_bodies(placed)
        if placed.reason is None:
            # A call, branch or loop is compiled as a whole if all in it can be, on its device.
            placed.is_cut = _needs_cut(placed)
        self._propagate_dynamic_shapes(placed)

        if placed.reason is None and op.type != "Const":
            is_foreign = placed.device not in self._replicas
            placed.is_unsupported = (
                not placed.bodies and not is_foreign and not _can_compile(op, node, self._default)
            )
            if (
                placed.is_cut
                or placed.is_unsupported
                or is_foreign
                or _is_noise(op)
                or self._crosses_devices(placed)
            ):
                placed.reason = Outside.HOST
        return placed

    def _propagate_dynamic_shapes(self, placed: Placed) -> None:
        """Keeps an operation out of XLA if its shapes vary, and marks the outputs that vary."""
        op = placed.op
        has_dynamic_input = any(tensor.name in self._dynamic for tensor in op.inputs)
        if not (placed.reason is Outside.DYNAMIC or op.type in _DYNAMIC or has_dynamic_input):
            return
        placed.reason = Outside.DYNAMIC

        if op.type in _SHAPE_INPUTS and op.inputs[_SHAPE_INPUTS[op.type]].name not in self._dynamic:
            return
        for output in op.outputs:
            # Integers may be sizes.
            if output.dtype.is_integer or not output.shape.is_fully_defined():
                self._dynamic.add(output.name)

    def _device_of(self, op: tf.Operation) -> str | None:
        if op.type == "Const":
            return None
        variables = [
            self._variables.get(tensor.name) for tensor in op.inputs if tensor.dtype == tf.resource
        ]
        if "Call" in op.type:
            # Its first variable may be the host's token, which orders the collectives within it.
            variables = [device for device in variables if device in self._replicas]
        sources = [
            self.operations[tensor.op] for tensor in op.inputs if tensor.op in self.operations
        ]
        followed = [source.device for source in sources if source.device in self._replicas]
        # A call's own device comes first, since it may use the variables of several devices.
        own = [short_name(op.device)] if op.type in CONTROL_FLOW else []
        for device in [*own, *variables, short_name(op.device), *followed]:
            if device:
                return device
        return self._default

    def _place_bodies(self, placed: Placed) -> dict[str, "PlacedGraph"]:
        op = placed.op
        bodies = {}
        for name in _functions_of(op):
            graph = op.graph._get_function(name).graph
            arguments = op.inputs[len(op.inputs) - len(graph.inputs) :]
            inputs = [
                Input(self._variables.get(tensor.name), tensor.name in self._dynamic)
                for tensor in arguments
            ]
            bodies[name] = PlacedGraph(
                graph, inputs, self._replicas, placed.device or self._default
            )
        return bodies

    def _crosses_devices(self, placed: Placed) -> bool:
        """Returns whether an operation takes an array from another device, as gradient sums do.

        If the operation were in a segment, the earlier work of that segment would have to wait for
        the other device too.
        """
        sources = [
            self.operations.get(tensor.op) for tensor in placed.op.inputs if tensor.shape.rank != 0
        ]
        return any(
            source.reason is None and source.device not in (None, placed.device)
            for source in sources
            if source
        )


def _needs_cut(placed: Placed) -> bool:
    """Returns whether a call, branch or loop has an operation outside XLA or on another device."""
    for body in placed.bodies.values():
        for inner in body.operations.values():
            if inner.reason is not None or inner.device not in (None, placed.device):
                return True
    return False


def _is_noise(op: tf.Operation) -> bool:
    """Returns whether an operation draws random numbers in a fixed shape.

    XLA ignores seeds, so noise on weights would differ between replicas.
    """
    is_random = op.op_def.is_stateful and ("Random" in op.type or "TruncatedNormal" in op.type)
    return is_random and all(tensor.op.type == "Const" for tensor in op.inputs)


@functools.cache
def short_name(device: str) -> str | None:
    """Returns the type and index of a device, as "GPU:0"; None if it names none."""
    spec = tf.DeviceSpec.from_string(device)
    return spec.device_type and f"{spec.device_type}:{spec.device_index or 0}"


def _can_compile(op: tf.Operation, node: tf.compat.v1.NodeDef, device: str) -> bool:
    if op.type == "Assert":  # takes strings, and is dropped as in one process
        return True
    # A loop without `maximum_iterations` creates a list of unbounded size.
    if op.type == "EmptyTensorList" and tf.get_static_value(op.inputs[1]) == -1:
        return False
    if any(tensor.dtype == tf.string for tensor in (*op.inputs, *op.outputs)):
        return False
    candidates = _kernels(op.type, device.partition(":")[0])
    return any(_satisfies(node, constraints) for constraints in candidates)


def _satisfies(node: tf.compat.v1.NodeDef, constraints: list[tuple[str, set[int]]]) -> bool:
    """Returns whether a kernel's constraints allow all of a node's dtypes."""
    for name, allowed in constraints:
        if name in node.attr:
            # An attribute holds either one dtype or a list; an unset dtype reads as 0.
            dtypes = {node.attr[name].type, *node.attr[name].list.type} - {0}
            if not dtypes.issubset(allowed):
                return False
    return True


@functools.cache
def _kernels(op_type: str, device_type: str) -> list[list[tuple[str, set[int]]]]:
    """Returns the dtypes that each XLA kernel of an operation allows for each attribute."""
    _register_kernels()
    constraints = []
    for kernel in kernels.get_registered_kernels_for_op(op_type).kernel:
        if kernel.device_type == f"XLA_{device_type}_JIT":
            allowed = [
                (attr.name, set(attr.allowed_values.list.type)) for attr in kernel.constraint
            ]
            constraints.append(allowed)
    return constraints


@functools.cache
def _register_kernels() -> None:
    """Compiles a trivial function, since TensorFlow registers XLA's kernels only then."""
    with tf.init_scope(), tf.device("CPU:0"):
        tf.function(lambda value: -value, jit_compile=True, autograph=False)(tf.zeros([]))


def _functions_of(op: tf.Operation) -> list[str]:
    return function_names(op) if op.type in CONTROL_FLOW else []
