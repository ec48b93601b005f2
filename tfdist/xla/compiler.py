"""Traces a step, and runs it with XLA compiling every part that it can.

Each compiled part is called a segment. A segment is leading if the step has changed nothing before
it, so that the step can be repeated if that segment fails to compile.
"""

import contextvars
import logging
from collections.abc import Callable, Sequence
from typing import Literal, TypeAlias, TypeVar

import tensorflow as tf
from tensorflow.core.framework.function_pb2 import FunctionDef
from tensorflow.core.function.polymorphism import function_type
from tensorflow.python.eager import context
from tensorflow.python.eager.polymorphic_function import atomic_function
from tensorflow.python.framework import func_graph
from tensorflow.python.ops import control_flow_ops

from tfdist.errors import CompilationError
from tfdist.xla.placement import Input, PlacedGraph, short_name
from tfdist.xla.rewriting import LEADING_SEGMENT, rewrite, SEGMENT
from tfdist.xla.scopes import XlaInfo

_log = logging.getLogger(__name__)
_Result = TypeVar("_Result")
Jit: TypeAlias = bool | Literal["auto"]
"""Whether to compile a step; "auto" if it may run uncompiled where XLA cannot compile it."""
caller_repeats_step = contextvars.ContextVar("tfdist_caller_repeats_step", default=False)
"""Whether the step's caller repeats it uncompiled if a leading segment fails to compile."""


def run_compiled(
    step: Callable[[], _Result],
    devices: Sequence[str],
    jit: Jit,
    report: Callable[[str], None],
    *,
    is_repeatable: bool = True,
) -> _Result:
    """Traces `step`, and calls it in the current graph, compiled.

    The traced graph is cut at its collectives, and each part becomes a compiled function. That
    needs no change to the step's code, which may be the user's and have several optimizers.

    No collective may be compiled: TensorFlow starts a thread at each run of an XLA program that has
    one, and that thread sleeps for 1,000 s.

    Args:
        step: Runs all local replicas.
        devices: The devices of the replicas.
        jit: True or "auto".
        report: Called with the reason if the step has to run uncompiled.
        is_repeatable: False if messages may be in flight while the first segment is compiled.

    Raises:
        CompilationError: If `jit` is True, and the step has an operation that XLA cannot compile.
    """
    graph = _trace(step, devices)
    placed = place(graph, devices)
    if any("GPU" in device for device in devices):
        placed.leave_out_final_wait()
    unsupported = {op.type: op.name for op in placed.unsupported()}
    if unsupported and jit is True:
        raise CompilationError(
            "XLA cannot compile some operations of the step. Move strings and Python functions "
            "into the dataset, set `maximum_iterations` on loops, or compile the model with "
            "jit_compile=False.",
            operations=unsupported,
        )
    # Finding this in advance saves a compilation that would fail.
    if jit == "auto":
        for op in placed.computed_shapes():
            unsupported[f"{op.type} of a computed shape"] = op.name
    if unsupported:
        report(f"XLA cannot compile {', '.join(sorted(unsupported))}")
    functions: dict[str, FunctionDef] = {}
    main = rewrite(
        placed,
        functions,
        compiles=not unsupported,
        leads=is_repeatable,
        guarded_kinds=_guarded_kinds(jit),
    )
    num_programs = sum(name.startswith(SEGMENT) for name in functions)
    _log.debug("XLA programs of the traced step: %d.", num_programs)
    outputs = _call(main, functions, graph)
    return structured_like(graph, outputs)


def place(graph: tf.Graph, devices: Sequence[str]) -> PlacedGraph:
    """Places the operations of a function without arguments, given the replicas' devices."""
    replicas = [name for name in map(short_name, devices) if name]
    inputs = [Input(_device_of(tensor)) for tensor in graph.external_captures]
    return PlacedGraph(graph, inputs, replicas, replicas[0])


def structured_like(
    graph: tf.Graph, outputs: Sequence[tf.Tensor]
) -> tf.types.experimental.TensorLike:
    """Packs the flat list `outputs` into the structure that a traced function returns."""
    for output, traced in zip(outputs, graph.outputs, strict=True):
        output.set_shape(traced.shape)
    remaining = iter(outputs)
    flat = [
        leaf if leaf is None else next(remaining)
        for leaf in tf.nest.flatten(graph.structured_outputs, expand_composites=True)
    ]
    return tf.nest.pack_sequence_as(graph.structured_outputs, flat, expand_composites=True)


def is_compiler_failure(error: tf.errors.OpError, *, is_harmless: bool = False) -> bool:
    """Returns whether XLA has failed to compile a segment.

    With `is_harmless`, only the failure of a leading segment counts.
    """
    prefix = LEADING_SEGMENT if is_harmless else SEGMENT
    return prefix in error.message and ("tf2xla" in error.message or "XLA" in error.message)


def _guarded_kinds(jit: Jit) -> list[str]:
    """Returns the kinds of segments that must fall back to uncompiled code if XLA fails on them."""
    if jit is True:
        return []
    if caller_repeats_step.get():
        return [SEGMENT]
    return [SEGMENT, LEADING_SEGMENT]


def _trace(step: Callable[[], object], devices: Sequence[str]) -> tf.Graph:
    """Traces a step as `tf.function(jit_compile=True)` does.

    The gradients of branches and loops differ in XLA's context.
    """
    graph = func_graph.FuncGraph("tfdist_step")
    in_xla = control_flow_ops.XLAControlFlowContext()
    XlaInfo(graph).compiled_devices = tuple(devices)
    in_xla.Enter()
    try:
        return func_graph.func_graph_from_py_func(graph.name, step, (), {}, func_graph=graph)
    finally:
        in_xla.Exit()


def _device_of(tensor: tf.Tensor) -> str | None:
    """Returns the device of a captured variable handle; None for any other tensor."""
    while tensor.dtype == tf.resource and tf.is_symbolic_tensor(tensor):
        outer = [
            external
            for external, internal in getattr(tensor.graph, "captures", ())
            if internal is tensor
        ]
        if not outer:
            break
        (tensor,) = outer
    return short_name(tensor.device) if tensor.dtype == tf.resource else None


def _call(
    main: FunctionDef, functions: dict[str, FunctionDef], traced: tf.Graph
) -> list[tf.Tensor]:
    """Calls `main` in the current graph, with the tensors that `traced` has captured.

    The current graph keeps the functions alive.
    """
    graph = tf.compat.v1.get_default_graph()
    for function in traced._functions.values():
        graph._add_function_recursive(function)
    for name, definition in functions.items():
        if not context.context().has_function(name):
            context.context().add_function_def(definition)
        # The traced graph owns the Python functions that operations call.
        source = traced if definition is main else None
        function = atomic_function.AtomicFunction(
            name, context.context(), function_type.FunctionType([]), cached_graph=source
        )
        graph._add_function_recursive(function)
    dtypes = [tensor.dtype for tensor in traced.outputs]
    attributes = {
        "f": tf.compat.v1.AttrValue(func=tf.compat.v1.NameAttrList(name=main.signature.name)),
        "Tin": tf.compat.v1.AttrValue(
            list={"type": [arg.type for arg in main.signature.input_arg]}
        ),
        "Tout": tf.compat.v1.AttrValue(
            list={"type": [arg.type for arg in main.signature.output_arg]}
        ),
    }
    call = graph._create_op_internal(
        "StatefulPartitionedCall", traced.external_captures, dtypes, attrs=attributes
    )
    return list(call.outputs)
