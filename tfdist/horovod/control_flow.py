"""Lets collectives run in the gradient of a function, a loop or a condition."""

import functools

import tensorflow as tf
from tensorflow.python.framework.func_graph import FuncGraph
from tensorflow.python.ops import gradients_util

from tfdist._compat.patches import Patch, patch
from tfdist.comm.graph_state import GRADIENT_GRAPHS
from tfdist.horovod.job import connect


@patch(
    "In a Horovod script, TensorFlow would run the collectives of a function's gradient in any "
    "order, and could not build those of a loop's or a condition's gradient.",
    targets={"tensorflow.python.ops.gradients_util": ["_GradientsHelper"]},
)
def patch_symbolic_gradients(patch: Patch) -> None:
    """Prepares each graph in which TensorFlow builds a gradient."""
    original = gradients_util._GradientsHelper

    @functools.wraps(original)
    def build_gradients(*args: object, **kwargs: object) -> object:
        graph = tf.compat.v1.get_default_graph()
        if type(graph).__name__ in GRADIENT_GRAPHS:
            _capture_through_outer_graph(graph)
        gradients = original(*args, **kwargs)
        # Only the graph that an eager tape builds lacks automatic control dependencies.
        is_unordered = isinstance(graph, FuncGraph) and not graph._add_control_dependencies
        if is_unordered and connect().has_executor:
            connect().executor.order_messages_of(graph)
        return gradients

    patch.set(gradients_util, "_GradientsHelper", build_gradients)


def _capture_through_outer_graph(graph: FuncGraph) -> None:
    """Lets the gradient of a loop or a branch use variables, as collectives do.

    Such a gradient's graph can capture only symbolic tensors. So an eager variable is first
    captured by the outer graph.
    """
    original = graph.capture

    @functools.wraps(original)
    def capture(tensor: tf.Tensor, *args: object, **kwargs: object) -> tf.Tensor:
        if tensor.dtype == tf.resource and not tf.is_symbolic_tensor(tensor):
            with graph.outer_graph.as_default():
                tensor = graph.outer_graph.capture(tensor)
        return original(tensor, *args, **kwargs)

    graph.capture = capture
