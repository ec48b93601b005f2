"""What a layer was given in a step, and what came back to it."""

import dataclasses
import functools
import gc
import inspect
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.variables import unwrap

KINDS = (keras.layers.Dense, keras.layers.Conv2D, keras.layers.Embedding)
_OTHER_RULES = (keras.layers.Conv2DTranspose, keras.layers.DepthwiseConv2D)
_readers_of_all: weakref.WeakSet[Any] = weakref.WeakSet()


@dataclasses.dataclass(eq=False)
class Use:
    """One call of a layer by one replica."""

    inputs: Any
    gradient: Any = None
    """Of the loss with respect to what the layer made before the activation, in the last backward pass. A loss that changes other
    layers only, as that of a GAN's generator, may have been there before."""


def note_uses(reader: Any) -> None:
    """Notes the uses of layers from now on: of all, until `layers_of` has said which ones `reader` is for, as long as it lives.

    Keras has no hook for it. `call` of three layers is wrapped, once. It passes on what the layer made, and notes the gradient when
    it comes back: in `fit` as in a loop of the user's, which ask for the gradients of variables only.
    """
    _readers_of_all.add(reader)
    for kind in KINDS:
        if not hasattr(kind.call, "tfdist_wraps"):
            kind.call = _noting(kind.call)


def layers_of(reader: Any, variables: Sequence[Any]) -> list[Any]:
    """The layers whose uses are noted that have some variables, in the order of these."""
    _readers_of_all.discard(reader)
    places = {id(unwrap(variable)): place for place, variable in enumerate(variables)}
    # Keras's variables do not know their layers, nor do optimizers know the model.
    layers = [layer for layer in alive(*KINDS) if not isinstance(layer, _OTHER_RULES)]
    # Of several with one weight, all ranks must take the same.
    layers.sort(key=lambda layer: str(layer.name))
    found = {places[id(weight)]: layer for layer in layers if id(weight := weight_of(layer)) in places}
    for layer in found.values():
        vars(weight_of(layer)).setdefault("tfdist_readers", weakref.WeakSet()).add(reader)
    return [found[place] for place in sorted(found)]


def alive(*classes: type) -> list[Any]:
    """All objects of some classes; to be asked when something is built, and not in each step."""
    return [thing for thing in gc.get_objects() if issubclass(type(thing), classes)]


def weight_of(layer: Any) -> Any:
    """A layer's kernel, or its embeddings; None if it is not built."""
    names = ("_embeddings", "embeddings") if isinstance(layer, keras.layers.Embedding) else ("_kernel", "kernel")
    made = next((vars(layer)[name] for name in names if vars(layer).get(name) is not None), None)
    return getattr(made, "_value", None) if KERAS_3 else made  # `value` would be a copy in half precision within a call


def take_uses(layer: Any) -> list[list[Use]]:
    """The uses of a layer since its last forward pass, by replica, as far as this graph can read them; they are forgotten."""
    noted = vars(weight_of(layer)).pop("tfdist_uses", {})
    # Models are also called outside of replicas, to be built.
    return [list(filter(_is_at_hand, noted[replica])) for replica in sorted(noted) if noted[replica]]


def _noting(call: Callable[..., Any]) -> Callable[..., Any]:
    def call_and_note(self: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        weight = weight_of(self)
        if weight is None or not (_readers_of_all or vars(weight).get("tfdist_readers")):
            if weight is not None:
                vars(weight).pop("tfdist_uses", None)
            return call(self, inputs, *args, **kwargs)
        uses = _begin(weight)
        if isinstance(self, keras.layers.Embedding):
            return _pass_on(call(self, inputs, *args, **kwargs), inputs, uses)
        # Another thread may call the layer meanwhile, so it is a copy that has the other activation.
        copy = object.__new__(type(self))
        vars(copy).update(vars(self), activation=lambda values: (self.activation or tf.identity)(_pass_on(values, inputs, uses)))
        return call(copy, inputs, *args, **kwargs)

    noting = tf.autograph.experimental.do_not_convert(functools.wraps(call)(call_and_note))
    noting.tfdist_wraps = call
    noting.__signature__ = inspect.signature(call)  # Keras 2 asks for it without looking inside
    return noting


def _begin(weight: Any) -> list[Use]:
    """Where this replica notes its uses. A forward pass after a backward pass begins anew."""
    context = tf.distribute.get_replica_context()
    replica = 0 if context is None else int(tf.get_static_value(context.replica_id_in_sync_group) or 0)
    noted = vars(weight).setdefault("tfdist_uses", {})
    if noted.get(replica):
        noted[replica] = []
    return noted.setdefault(replica, [])


def _pass_on(values: Any, inputs: Any, uses: list[Use]) -> Any:
    use = Use(inputs)

    @tf.custom_gradient
    def pass_on(values: Any) -> Any:
        def note(gradient: Any) -> Any:
            if use.gradient is None:
                uses.append(use)
            use.gradient = gradient
            return gradient

        return tf.identity(values), note

    return pass_on(values)


def _is_at_hand(use: Use) -> bool:
    """Not what was computed in a loop, a branch or another function."""
    if tf.executing_eagerly():
        return hasattr(use.gradient, "numpy")
    graph = tf.compat.v1.get_default_graph()
    while graph is not None and getattr(use.gradient, "graph", graph) is not graph:
        graph = getattr(graph, "outer_graph", None)
    return graph is not None
