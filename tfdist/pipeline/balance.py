"""Balances the stages by time or by parameters."""

from __future__ import annotations

import itertools
import statistics
import timeit
from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import first_copy, unwrap
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.pipeline.layers.graph import layer_calls
from tfdist.pipeline.partition import partition

_BATCH, _REPEATS = 32, 5


def stage_starts(model: keras.Model, stages: int, balance: str | Sequence[int]) -> list[int]:
    """The first layer of each stage, by "time", "parameters", or the number of layers of each stage."""
    calls = layer_calls(model)
    if not isinstance(balance, str):
        if len(balance) != stages or sum(balance) != len(calls) or min(balance) < 1:
            message = "`balance` must give each stage 1 or more layers, and add up to the number of layers."
            raise InvalidArgumentError(message, balance=list(balance), stages=stages, layers=len(calls))
        return [0, *itertools.accumulate(balance[:-1])]
    if balance == "parameters":
        return partition([float(call.num_weights) for call in calls], stages)
    if balance == "time":
        return partition(layer_times(model), stages)
    raise InvalidArgumentError('`balance` must be "time", "parameters" or a list.', balance=balance)


def layer_times(model: keras.Model) -> list[float]:
    """The seconds of a forward and a backward pass of each layer, with 32 samples."""
    return [time_passes(call.inputs, call.outputs) for call in layer_calls(model)]


def time_passes(inputs: list[keras.KerasTensor], outputs: list[keras.KerasTensor], batch_size: int = _BATCH) -> float:
    """The median seconds of a forward and a backward pass between some symbolic tensors of a model."""
    part = keras.Model(inputs, outputs)
    given = [_sample(tensor, batch_size) for tensor in inputs]

    @tf.function
    def step(inputs: list[tf.Tensor]) -> list[tf.Tensor]:
        with tf.GradientTape() as tape:
            tape.watch([each for each in inputs if each.dtype.is_floating])
            outputs = part(inputs if len(inputs) > 1 else inputs[0], training=True)
            total = tf.add_n([tf.reduce_sum(tf.cast(each, tf.float32)) for each in tf.nest.flatten(outputs)])
        wanted = [*(each for each in inputs if each.dtype.is_floating), *(first_copy(unwrap(v)) for v in part.trainable_variables)]
        return [g for g in tape.gradient(total, wanted) if g is not None]

    before = part.get_weights()
    _, *times_s = timeit.repeat(lambda: step(given), number=1, repeat=1 + _REPEATS)  # the first one traces
    part.set_weights(before)  # batch normalization has updated its statistics
    return statistics.median(times_s)


def _sample(tensor: keras.KerasTensor, batch_size: int) -> tf.Tensor:
    if None in tensor.shape[1:]:
        raise UnsupportedError(
            'Cannot time layers of unknown shapes: use balance="parameters" or a list.', shape=tuple(tensor.shape)
        )
    values = np.random.default_rng(0).uniform(0, 1, (batch_size, *tensor.shape[1:]))
    return tf.constant(values.astype(tf.as_dtype(tensor.dtype).as_numpy_dtype))
