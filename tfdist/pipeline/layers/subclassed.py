"""Converts a subclassed model to a Functional one by recording how it calls its stages."""

from __future__ import annotations

import contextlib
import dataclasses
import inspect
from collections.abc import Iterator
from typing import NoReturn

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.models.graph import attach_mask, mask_of
from tfdist._compat.variables import variable_path
from tfdist.errors import UnsupportedError
from tfdist.pipeline.layers.graph import ids_of
from tfdist.pipeline.layers.tracing import trace


@dataclasses.dataclass
class _Index:
    """A tensor in recorded arguments; inputs are numbered first, then each call's outputs."""

    value: int


def as_functional(model: keras.Model) -> keras.Model:
    """Converts a model with `pipeline_stages` to a Functional one that shares its layers.

    Other models are returned unchanged.
    """
    if not hasattr(model, "pipeline_stages"):
        return model
    layers = list(model.pipeline_stages())
    if not hasattr(model, "pipeline_inputs") or not all(
        isinstance(layer, keras.layers.Layer) for layer in layers
    ):
        _refuse(
            model,
            "`pipeline_stages` must return layers, and `pipeline_inputs` a `keras.Input` for "
            "each input",
        )
    inputs = model.pipeline_inputs()
    if not model.built or not all(layer.built for layer in layers):
        model(
            tf.nest.map_structure(
                lambda value: tf.zeros([size or 1 for size in value.shape], value.dtype), inputs
            )
        )
    training = _Recording(model, layers, inputs, training=True)
    inference = _Recording(model, layers, inputs, training=False)
    if (training.calls, training.outputs) != (inference.calls, inference.outputs):
        _refuse(model, "the calls differ between training and inference")
    tensors = tf.nest.flatten(inputs)

    def resolve(value: object) -> object:
        return tensors[value.value] if isinstance(value, _Index) else value

    for layer, arguments in training.calls:
        args, kwargs = tf.nest.map_structure(resolve, arguments)
        tensors += tf.nest.flatten(layer(*args, **kwargs))
    functional = keras.Model(
        inputs, tf.nest.map_structure(resolve, training.outputs), name=model.name
    )
    unused = [layer.name for layer in layers if layer not in functional.layers]
    if unused:
        _refuse(model, f"{unused} lead to no output")
    differing = ids_of([model], "trainable_weights") ^ ids_of([functional], "trainable_weights")
    if differing:
        _refuse(
            model,
            "only one of them trains "
            f"{[variable_path(value) for value in model.weights if id(value) in differing]}",
        )
    if model.activity_regularizer or getattr(model, "_callable_losses", None):
        _refuse(model, "the model adds a loss or metric itself")
    return functional


class _Recording:
    """A trace of the layer calls in a model's `call`.

    Operations outside the listed layers are refused, so the result holds for all data.
    """

    def __init__(
        self,
        model: keras.Model,
        layers: list[keras.layers.Layer],
        inputs: object,
        *,
        training: bool,
    ) -> None:
        self._model = model
        self._training = training
        self._is_inside = False
        self._tensors: list[tuple[tf.Tensor, tf.Tensor | None]] = []  # each with its mask
        self.calls: list[tuple[keras.layers.Layer, object]] = []

        def forward(*placeholders: tf.Tensor) -> None:
            self._add(list(placeholders))
            spec = inspect.getfullargspec(inspect.unwrap(model.call))
            mode = {}
            if spec.varkw or "training" in (*spec.args, *spec.kwonlyargs):
                mode["training"] = training
            self.outputs = self._indices(
                model.call(tf.nest.pack_sequence_as(inputs, placeholders), **mode)
            )

        self._named = set(map(id, layers))
        with self._intercepting([*layers, *model._flatten_layers(include_self=False)]):
            trace(forward, tf.nest.flatten(inputs))

    @contextlib.contextmanager
    def _intercepting(self, layers: list[keras.layers.Layer]) -> Iterator[None]:
        self._classes = {id(layer): type(layer) for layer in layers}

        def call(layer: keras.layers.Layer, /, *args: object, **kwargs: object) -> object:
            return self._call(layer, args, kwargs)

        def refuse(*args: object, **kwargs: object) -> None:
            _refuse(self._model, "the model adds a loss or metric itself")

        vars(self._model).update(add_loss=refuse, add_metric=refuse)
        try:
            for layer in layers:  # Python looks `__call__` up on the class
                cls = self._classes[id(layer)]
                object.__setattr__(
                    layer,
                    "__class__",
                    type(cls.__name__, (cls,), {"__call__": call, "__module__": cls.__module__}),
                )
            yield
        finally:
            del vars(self._model)["add_loss"], vars(self._model)["add_metric"]
            for layer in layers:
                object.__setattr__(layer, "__class__", self._classes[id(layer)])

    def _call(
        self, layer: keras.layers.Layer, args: tuple[object, ...], kwargs: dict[str, object]
    ) -> object:
        call = self._classes[id(layer)].__call__
        if self._is_inside:
            return call(layer, *args, **kwargs)
        # Check the call itself, since a layer may leave no operation in the graph, like dropout
        # that gets `training` from Keras.
        if id(layer) not in self._named:
            _refuse(self._model, f"{layer.name!r} is called but not listed")
        if kwargs.get("training") not in (None, self._training):
            _refuse(self._model, f"{layer.name!r} gets a different `training` than the model")
        recorded_kwargs = {name: value for name, value in kwargs.items() if name != "training"}
        self.calls.append((layer, self._indices((args, recorded_kwargs))))
        self._is_inside = True
        result = call(layer, *args, **kwargs)
        self._is_inside = False
        # A layer may return its input.
        outputs = [tf.identity(value) for value in tf.nest.flatten(result)]
        for output, value in zip(outputs, tf.nest.flatten(result), strict=True):
            attach_mask(output, mask_of(value))
        self._add(outputs)
        return tf.nest.pack_sequence_as(result, outputs)

    def _add(self, tensors: list[tf.Tensor]) -> None:
        self._tensors = [
            (value, mask_of(value))
            for value in (*(tensor for tensor, _ in self._tensors), *tensors)
        ]
        self._operations = len(tf.compat.v1.get_default_graph().get_operations())

    def _indices(self, values: object) -> object:
        outside = tf.compat.v1.get_default_graph().get_operations()[self._operations :]
        if outside:
            _refuse(self._model, f"{outside[-1].name!r} is computed outside the stages")
        known = {
            id(tensor): _Index(index)
            for index, (tensor, mask) in enumerate(self._tensors)
            if mask_of(tensor) is mask
        }
        for value in tf.nest.flatten(values):
            if id(value) not in known and not isinstance(value, bool | int | float | str | None):
                _refuse(
                    self._model,
                    f"{value!r}, or its mask, is neither an input nor the output of a stage",
                )
        return tf.nest.map_structure(lambda value: known.get(id(value), value), values)


def _refuse(model: keras.Model, difference: str) -> NoReturn:
    raise UnsupportedError(
        "The layers of `pipeline_stages` would not compute what the model does. Its `call` may "
        "only pass tensors between them: move everything else into a layer, and list that too.",
        model=type(model).__name__,
        difference=difference,
    )
