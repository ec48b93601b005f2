"""A `tf.cond` over all local replicas that XLA can compile into the program of each."""

import functools
from collections.abc import Callable, Sequence

import tensorflow as tf
from tensorflow.python.framework import func_graph
from tensorflow.python.ops.control_flow_v2_func_graphs import CondBranchFuncGraph

from tfdist.graph.copying import create_like
from tfdist.graph.traversal import sources_of
from tfdist.xla.compiler import place
from tfdist.xla.placement import Placed, PlacedGraph, short_name


def mirrored_cond(
    predicates: Sequence[tf.Tensor], if_true: Callable[[], None], if_false: Callable[[], None]
) -> None:
    """Runs one of two branches that update the variables of all local replicas.

    XLA compiles for one device, and replicas cannot call an optimizer in branches of their own. So
    the branches are traced for all replicas, and then divided into one `tf.cond` for each device.
    Branches in which devices communicate stay whole.

    Args:
        predicates: The same value on each replica's device, or on the first one only.
        if_true: Called in a cross-replica context.
        if_false: Likewise.
    """
    if len(predicates) == 1:
        tf.cond(predicates[0], if_true, if_false)
        return

    devices = [predicate.device for predicate in predicates]
    branches = [place(_trace(branch), devices) for branch in (if_true, if_false)]
    if not all(map(_is_separable, branches)):
        tf.cond(predicates[0], *(functools.partial(_copy, branch, None) for branch in branches))
        return
    for device, predicate in zip(devices, predicates, strict=True):
        with tf.device(device):
            tf.cond(predicate, *(functools.partial(_copy, branch, device) for branch in branches))


def _trace(branch: Callable[[], None]) -> tf.Graph:
    outer = tf.compat.v1.get_default_graph()
    graph = CondBranchFuncGraph("tfdist_branch", collections=outer._collections)
    return func_graph.func_graph_from_py_func(graph.name, branch, (), {}, func_graph=graph)


def _is_separable(branch: PlacedGraph) -> bool:
    """Returns whether XLA compiles all operations, and none waits for another device."""
    for placed in branch.operations.values():
        if placed.reason is not None:
            return False
        if any(source.device not in (None, placed.device) for source in _sources(branch, placed)):
            return False
    return True


def _sources(branch: PlacedGraph, placed: Placed) -> list[Placed]:
    return [branch.operations[op] for op in sources_of(placed.op) if op in branch.operations]


def _copy(branch: PlacedGraph, device: str | None) -> None:
    """Copies the operations of one device, or of all, into the current graph."""
    tensors = {internal.name: external for external, internal in branch.graph.captures}
    copies: dict[tf.Operation, tf.Operation] = {}
    for op, placed in branch.operations.items():
        if device is not None and placed.device not in (None, short_name(device)):
            continue
        controls = [copies[control] for control in op.control_inputs if control in copies]
        with tf.device(device or op.device), tf.control_dependencies(controls):
            # The ranks compare the copied constants, and find their lines by their stacks.
            inputs = [tensors[tensor.name] for tensor in op.inputs]
            copies[op] = create_like(op, inputs, always_with_stack=True)
        for original, copy in zip(op.outputs, copies[op].outputs, strict=True):
            copy.set_shape(original.shape)
            tensors[original.name] = copy
