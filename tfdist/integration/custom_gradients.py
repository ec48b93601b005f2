"""Frees the gradient functions of `tf.custom_gradient` together with their graphs."""

import functools
import weakref
from collections.abc import Callable
from typing import TypeAlias

import tensorflow as tf

from tfdist._compat.patches import Patch, patch
from tfdist.attached import Field, Record
from tfdist.comm.process_group import is_ours
from tfdist.errors import UsageError

_Gradient: TypeAlias = Callable[..., object]


class _GraphInfo(Record):
    """What tfdist attaches to a graph: the gradient functions of it and of its nested graphs."""

    custom_gradients = Field[list[_Gradient]](factory=list)


@patch(
    "`tf.custom_gradient` puts each traced gradient function in a global registry, where it keeps "
    "its graph and so the model alive. tfdist's own steps use it too.",
    targets={"tf.RegisterGradient": ["__call__"]},
)
def patch_gradient_registry(patch: Patch) -> None:
    """Makes graphs own their gradient functions, to which the registry refers weakly."""
    original = tf.RegisterGradient.__call__

    @functools.wraps(original)
    def register(self: tf.RegisterGradient, f: _Gradient) -> _Gradient:
        is_custom = self._op_type.startswith("CustomGradient-")
        # A SavedModel registers its gradients in `tf.init_scope`, and outlives any running trace.
        is_traced = tf.inside_function() and not tf.executing_eagerly()
        if not (is_custom and is_traced and is_ours(tf.distribute.get_strategy())):
            return original(self, f)
        # An outer graph may keep only the definition of a branch, and differentiate that.
        graph = tf.compat.v1.get_default_graph()
        while graph is not None and graph.building_function:
            _GraphInfo(graph).custom_gradients.append(f)
            graph = graph.outer_graph
        original(self, _forwarding_to(weakref.ref(f)))
        return f

    patch.set(tf.RegisterGradient, "__call__", register)


def _forwarding_to(reference: Callable[[], _Gradient | None]) -> _Gradient:
    def gradient(op: tf.Operation, *upstream: object) -> object:
        function = reference()
        if function is None:
            raise UsageError(
                "The function that defined this custom gradient has been deleted: keep it for as "
                "long as a copy of its graph is differentiated.",
                operation=getattr(op, "name", None),
            )
        return function(op, *upstream)

    # `do_not_convert` would also turn AutoGraph off for the layers that the function calls.
    gradient.autograph_info__ = None  # type: ignore[attr-defined]
    return gradient
