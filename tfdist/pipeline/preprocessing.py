"""Applies a KerasHub task's preprocessor, which is outside its graph, to a pipeline's data."""

from __future__ import annotations

import functools
import inspect
import itertools
from collections.abc import Callable, Iterator, Mapping

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.errors import UnsupportedError

_DATA = ("x", "y", "sample_weight")


def add_preprocessing(pipeline: keras.Model, task: keras.Model) -> None:
    """Makes the methods of a pipeline that take data preprocess it, as those of the task do."""
    if hasattr(task, "preprocess_samples"):
        for name in (
            "fit",
            "evaluate",
            "predict",
            "train_on_batch",
            "test_on_batch",
            "predict_on_batch",
        ):
            vars(pipeline)[name] = _preprocessing(
                getattr(pipeline, name), task, takes_batch=name.endswith("_on_batch")
            )


def _preprocessing(
    method: Callable[..., object], task: keras.Model, *, takes_batch: bool
) -> Callable[..., object]:
    @functools.wraps(method)
    def call(*args: object, **kwargs: object) -> object:
        if getattr(task, "preprocessor", None) is None or kwargs.get("_use_cached_eval_dataset"):
            return method(*args, **kwargs)
        names = inspect.signature(method).parameters
        arguments = dict(**dict(zip(names, args, strict=False)), **kwargs)
        # Generators cannot be preprocessed, but their batches may need no preprocessing.
        first_inputs = {}
        for name in ("x", "validation_data"):
            if isinstance(arguments.get(name), Iterator | keras.utils.Sequence):
                first_inputs[name], arguments[name] = _peek(arguments[name])

        validation = arguments.get("validation_data")
        if validation is not None:
            size = arguments.get("validation_batch_size") or arguments.get("batch_size")
            data = keras.utils.unpack_x_y_sample_weight(validation)
            if _is_raw(task, first_inputs.get("validation_data", data[0])):
                arguments["validation_data"] = _dataset(task, data, size)
        if _is_raw(task, first_inputs.get("x", arguments.get("x"))):
            data = tuple(arguments.pop(name, None) for name in _DATA)
            if takes_batch:
                batch = keras.utils.unpack_x_y_sample_weight(task.preprocess_samples(*data))
                arguments |= {
                    name: value for name, value in zip(_DATA, batch, strict=True) if name in names
                }
            else:
                arguments["x"] = _dataset(task, data, arguments.pop("batch_size", None))
        return method(**arguments)

    return call


def _peek(batches: Iterator[object] | keras.utils.Sequence) -> tuple[object, object]:
    """Returns the inputs of the first batch, and an iterable that still has all batches."""
    if isinstance(batches, Iterator):
        first = next(batches, None)
        # Keras takes generators, but not every iterator.
        batches = (batch for batch in itertools.chain([first], batches))
    else:
        first = batches[0]
    return keras.utils.unpack_x_y_sample_weight(first)[0], batches


def _is_raw(task: keras.Model, x: object) -> bool:
    """Returns whether data lacks the model's input keys, such as "token_ids"."""
    if isinstance(x, tf.data.Dataset):
        x = keras.utils.unpack_x_y_sample_weight(x.element_spec)[0]
    return not (
        isinstance(x, Mapping) and isinstance(task.input, Mapping) and task.input.keys() <= x.keys()
    )


def _dataset(task: keras.Model, data: tuple[object, ...], batch_size: object) -> tf.data.Dataset:
    x = data[0]
    if isinstance(x, Iterator | keras.utils.Sequence) or (
        isinstance(x, tf.data.Dataset) and any(value is not None for value in data[1:])
    ):
        message = (
            "A task's preprocessor needs arrays, or one `tf.data.Dataset` with the labels; or "
            "set `preprocessor` to None."
        )
        raise UnsupportedError(
            message, preprocessor=type(task.preprocessor).__name__, x=type(x).__name__
        )
    if not isinstance(x, tf.data.Dataset):
        x = tf.data.Dataset.from_tensor_slices(data).batch(batch_size or 32)
    return x.map(task.preprocess_samples, num_parallel_calls=tf.data.AUTOTUNE).prefetch(
        tf.data.AUTOTUNE
    )
