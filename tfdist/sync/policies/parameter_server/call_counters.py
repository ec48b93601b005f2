"""Counts how often a step updates the statistics of each batch normalization."""

from __future__ import annotations

import weakref

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import unwrap
from tfdist.comm.tensors import variable_on
from tfdist.sync.policies.parameter_server.statistics import Kind, Statistic


class CallCounters:
    """Holds a variable for each batch normalization layer, which counts the layer's calls.

    The calls are counted at run time, since a loop or a branch may decide their number. A counter
    lives as long as its layer, whose own `tf.function` may outlast that of the step.
    """

    def __init__(self) -> None:
        self._counters = weakref.WeakKeyDictionary[keras.layers.Layer, tf.Variable]()

    def add(self, model: keras.Model) -> None:
        """Creates the counters of a model, before its step is traced."""
        (device,) = model.distribute_strategy.extended.worker_devices
        for layer in model._flatten_layers():
            if isinstance(layer, keras.layers.BatchNormalization) and layer not in self._counters:
                self._counters[layer] = variable_on(device, 0, tf.int64)

    def count(self, layer: keras.layers.Layer) -> None:
        """Makes the step count a call of a layer."""
        if layer in self._counters:
            self._counters[layer].assign_add(1, read_value=False)

    def averages(self) -> list[Statistic]:
        """Returns the moving statistics of the layers that are built."""
        return [
            Statistic(unwrap(variable), Kind.AVERAGE, layer.momentum, calls)
            for layer, calls in self._counters.items()
            if layer.built
            for variable in (layer.moving_mean, layer.moving_variance)
        ]
