"""Calls an edited copy of a traced function, such as one with other random seeds.

The graph is copied instead of tracing the function again, since the Python values that the function
has read may have changed since.
"""

import weakref
from collections.abc import Callable, Sequence

import tensorflow as tf
from tensorflow.core.framework.function_pb2 import FunctionDef, FunctionDefLibrary
from tensorflow.python.eager import context
from tensorflow.python.framework import ops, random_seed

Edit = Callable[[tf.compat.v1.NodeDef], FunctionDef | None]
"""Changes a node in place. If it returns a function, the node becomes a call of that function."""


def call_copy(
    function: tf.types.experimental.ConcreteFunction, arguments: Sequence[tf.Tensor], edit: Edit
) -> list[tf.Tensor]:
    """Calls an edited copy of a function and its callees, in the current graph.

    The `arguments` are flat, and end with what the function has captured. Nodes are edited in the
    order of their tracing.
    """
    library = function.graph.as_graph_def().library
    library.function.append(function.function_def)
    del library.gradient[:]
    graphs = {
        name: getattr(callee, "graph", None) for name, callee in function.graph._functions.items()
    }
    graphs[function.name.decode()] = function.graph
    names = {definition.signature.name for definition in library.function}

    suffix = f"_{ops.uid()}"
    added = []
    for definition in sorted(library.function, key=_trace_number):
        graph = graphs.get(definition.signature.name)
        is_unseeded = graph is not None and has_default_seeds(graph)
        definition.signature.name += suffix
        for node in definition.node_def:
            if is_unseeded and "seed2" in node.attr:
                node.attr["seed"].i = node.attr["seed2"].i = 0
            _rename_callees(node, suffix)
            if node.op in names:
                node.op += suffix
            replacement = edit(node)
            if replacement is not None:
                replacement.signature.name += suffix
                added.append(replacement)
                node.op = replacement.signature.name
                node.attr.clear()
    library.function.extend(added)
    _register(library)

    outputs = tf.raw_ops.StatefulPartitionedCall(
        args=list(arguments),
        Tout=[tensor.dtype for tensor in function.outputs],
        f=function.name.decode() + suffix,
    )
    for output, original in zip(outputs, function.outputs, strict=True):
        output.set_shape(original.shape)
    return outputs


def has_seeds(op: tf.Operation) -> bool:
    """Returns whether an operation is a stateful random op, with attributes for its seeds.

    The seeds need not be set.
    """
    return op.op_def.is_stateful and any(attribute.name == "seed2" for attribute in op.op_def.attr)


def seeds_of(graph: tf.Graph) -> list[tuple[int, int]]:
    """Returns the seeds of a graph's random operations; (0, 0) stands for none."""
    draws = filter(has_seeds, graph.get_operations())
    return [(op.get_attr("seed"), op.get_attr("seed2")) for op in draws]


def has_default_seeds(graph: tf.Graph) -> bool:
    """Returns whether a graph's random operations are seeded only by the strategy's global seed.

    Under a global seed, TensorFlow gives consecutive seeds to operations that have none. That
    happens to a `tf.function` that was traced before a dataset calls it. `call_copy` removes those
    seeds from its copy.
    """
    count = random_seed._graph_to_seed_dict.get(graph, 0)
    numbered = [(random_seed.DEFAULT_GRAPH_SEED, number) for number in range(count)]
    return count > 0 and [seeds for seeds in seeds_of(graph) if any(seeds)] == numbered


def _trace_number(definition: FunctionDef) -> int:
    """Returns the number at the end of a function's name, or -1 if there is none.

    Sorting by this number gives the order in which the functions were traced. That order is the
    same in every process, unlike their order in a function library.
    """
    number = definition.signature.name.rpartition("_")[2]
    return int(number) if number.isdigit() else -1


def _register(library: FunctionDefLibrary) -> None:
    """Makes functions callable for as long as the current graph lives."""
    tf.graph_util.import_graph_def(tf.compat.v1.GraphDef(library=library))
    graph = tf.compat.v1.get_default_graph()
    for definition in library.function:
        context.context().add_function_def(definition)
        weakref.finalize(graph, context.remove_function, definition.signature.name).atexit = False


def _rename_callees(node: tf.compat.v1.NodeDef, suffix: str) -> None:
    for value in node.attr.values():
        for callee in (value.func, *value.list.func):
            if callee.name:
                callee.name += suffix
