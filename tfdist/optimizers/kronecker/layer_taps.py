"""Forward and backward hooks that record each layer's inputs and output gradients for K-FAC."""

from __future__ import annotations

import dataclasses
import functools
import gc
import inspect
import weakref
from collections.abc import Callable, Sequence
from typing import TypeVar

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.models.layers import variable_behind
from tfdist._compat.patches import Patch, patch
from tfdist._compat.variables import unwrap
from tfdist.attached import Field, Record

_T = TypeVar("_T")
KINDS = (keras.layers.Dense, keras.layers.Conv2D, keras.layers.Embedding)
_UNSUPPORTED = (keras.layers.Conv2DTranspose, keras.layers.DepthwiseConv2D)
# Optimizers that are not built yet; process-wide, since the patched layers cannot know them.
_unbuilt_readers: weakref.WeakSet[object] = weakref.WeakSet()


class _WeightInfo(Record):
    """The K-FAC optimizers that follow the layer of a weight, and that layer's calls."""

    readers = Field[weakref.WeakSet[object]](factory=weakref.WeakSet)
    uses = Field[dict[int, list["Use"]]](factory=dict)


@dataclasses.dataclass(eq=False)
class Use:
    """One call of a layer by one replica."""

    inputs: tf.Tensor
    gradient: tf.Tensor | None = None
    """The loss gradient with respect to the pre-activation output, in the last backward pass.

    An earlier pass may have trained only other layers, such as those of a GAN's generator.
    """


@patch(
    "Keras has no hook for the inputs and output gradients of a layer, and training asks only "
    "for the gradients of variables.",
    targets={
        "keras.layers.Dense": ["call"],
        "keras.layers.Conv2D": ["call"],
        "keras.layers.Embedding": ["call"],
    },
)
def patch_layer_calls(patch: Patch) -> None:
    """Wraps `call` of the supported layers to record uses, in `fit` and in custom loops."""
    for kind in KINDS:
        patch.set(kind, "call", _recording(kind.call))


def record_uses(reader: keras.optimizers.Optimizer) -> None:
    """Records the calls of layers for as long as the optimizer `reader` exists.

    At first all supported layers are recorded. `layers_of` later narrows that to the layers which
    the optimizer trains.
    """
    _unbuilt_readers.add(reader)
    patch_layer_calls()


def layers_of(
    reader: keras.optimizers.Optimizer, variables: Sequence[tf.Variable]
) -> list[keras.layers.Layer]:
    """Returns the supported layers that own the variables, in the order of the variables.

    From then on, only these layers are recorded for `reader`.
    """
    _unbuilt_readers.discard(reader)
    indices = {id(unwrap(variable)): index for index, variable in enumerate(variables)}
    # Keras's variables do not know their layers, nor do optimizers know the model.
    # Other layers may lack even a name, if they are not initialized.
    layers = [
        layer
        for layer in alive(*KINDS)
        if not isinstance(layer, _UNSUPPORTED) and id(weight_of(layer)) in indices
    ]
    # If layers share a weight, all ranks must pick the same one.
    layers.sort(key=lambda layer: str(layer.name))
    by_index = {indices[id(weight_of(layer))]: layer for layer in layers}

    for layer in by_index.values():
        _WeightInfo(weight_of(layer)).readers.add(reader)
    return [by_index[index] for index in sorted(by_index)]


def alive(*classes: type[_T]) -> list[_T]:
    """Returns all live instances of some classes.

    It scans the heap: call it when building, not in each step.
    """
    return [instance for instance in gc.get_objects() if issubclass(type(instance), classes)]


def weight_of(layer: keras.layers.Layer) -> tf.Variable:
    """Returns a layer's kernel, or its embeddings; None if it is not built."""
    if isinstance(layer, keras.layers.Embedding):
        names = ("_embeddings", "embeddings")
    else:
        names = ("_kernel", "kernel")
    weight = next((vars(layer)[name] for name in names if vars(layer).get(name) is not None), None)
    return variable_behind(weight)


def take_uses(layer: keras.layers.Layer) -> list[list[Use]]:
    """Removes and returns a layer's uses since its last forward pass, by replica.

    Uses that the current graph cannot read are dropped.
    """
    recorded = _WeightInfo.uses.pop(weight_of(layer), {})
    # Models are also called outside of replicas, when they are built.
    return [
        list(filter(_is_readable, recorded[replica]))
        for replica in sorted(recorded)
        if recorded[replica]
    ]


def _recording(call: Callable[..., tf.Tensor]) -> Callable[..., tf.Tensor]:
    def call_and_record(
        self: keras.layers.Layer, inputs: tf.Tensor, *args: object, **kwargs: object
    ) -> tf.Tensor:
        weight = weight_of(self)
        if weight is None or not (_unbuilt_readers or _WeightInfo(weight).readers):
            if weight is not None:
                _WeightInfo.uses.pop(weight, {})
            return call(self, inputs, *args, **kwargs)
        uses = _current_uses(weight)
        if isinstance(self, keras.layers.Embedding):
            return _tap(call(self, inputs, *args, **kwargs), inputs, uses)
        # Another thread may call the layer meanwhile, so the hooked activation is set on a copy.
        copy = object.__new__(type(self))
        vars(copy).update(
            vars(self),
            activation=lambda values: (self.activation or tf.identity)(_tap(values, inputs, uses)),
        )
        return call(copy, inputs, *args, **kwargs)

    wrapper = tf.autograph.experimental.do_not_convert(functools.wraps(call)(call_and_record))
    wrapper.__signature__ = inspect.signature(call)  # Keras 2 does not follow `__wrapped__`
    return wrapper


def _current_uses(weight: tf.Variable) -> list[Use]:
    """Returns this replica's uses; a forward pass after a backward pass starts a new list."""
    context = tf.distribute.get_replica_context()
    replica = 0
    if context is not None:
        replica = int(tf.get_static_value(context.replica_id_in_sync_group) or 0)
    recorded = _WeightInfo(weight).uses
    if recorded.get(replica):
        recorded[replica] = []
    return recorded.setdefault(replica, [])


def _tap(values: tf.Tensor, inputs: tf.Tensor, uses: list[Use]) -> tf.Tensor:
    use = Use(inputs)

    @tf.custom_gradient
    def tap(values: tf.Tensor) -> tuple[tf.Tensor, Callable[[tf.Tensor], tf.Tensor]]:
        def record(gradient: tf.Tensor) -> tf.Tensor:
            if use.gradient is None:
                uses.append(use)
            use.gradient = gradient
            return gradient

        return tf.identity(values), record

    return tap(values)


def _is_readable(use: Use) -> bool:
    """Returns False for a gradient that was computed in a loop, a branch or another function."""
    if tf.executing_eagerly():
        return hasattr(use.gradient, "numpy")
    graph = tf.compat.v1.get_default_graph()
    while graph is not None and getattr(use.gradient, "graph", graph) is not graph:
        graph = getattr(graph, "outer_graph", None)
    return graph is not None
