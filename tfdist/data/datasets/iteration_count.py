"""How datasets are begun to be read, and how often, since each time they are shuffled anew."""

import functools
import os
from typing import Any

import tensorflow as tf
from tensorflow.core.framework import graph_pb2

from tfdist.data.datasets.chain import sources

_COUNT = "tfdist_iterated"
_IGNORE = tf.data.experimental.ExternalStatePolicy.IGNORE


@functools.cache
def count_iterators() -> None:
    """Lets datasets count from now on how often they were read, also by the user: to look at a batch, or to adapt a layer."""
    make = tf.data.Dataset.__iter__

    @functools.wraps(make)
    def make_and_count(self: Any) -> Any:
        for each in sources(self):
            if hasattr(each, "_seed2"):
                setattr(each, _COUNT, getattr(each, _COUNT, 0) + 1)
        return make(self)

    tf.data.Dataset.__iter__ = make_and_count


def iteration_count(dataset: Any) -> int:
    """How often a dataset that shuffles was begun to be read; 0 for all others."""
    made = [dataset, getattr(dataset, "tfdist_mended", dataset)] if isinstance(dataset, tf.data.Dataset) else []
    return max((getattr(each, _COUNT, 0) for whole in made for each in sources(whole)), default=0)


def replay_iterations(dataset: Any, times: int) -> None:
    """Begins to read a dataset until it was done so many times, so that the order to come is the same."""
    for _ in range(times - iteration_count(dataset)):
        iter(dataset)


def in_step_with(given: Any, made: Any) -> Any:
    """Notes that a shuffle of ours, `made`, stands in the place of a user's, `given`."""
    made.tfdist_given, made.tfdist_behind = given, 0
    return made


def catch_up(dataset: Any) -> None:
    """Begins to read our shuffles as often as the user's were read, so that the order to come is that of one process."""
    for each in sources(dataset):
        given = getattr(each, "tfdist_given", None)
        while given is not None and each.tfdist_behind < getattr(given, _COUNT, 0):
            each.tfdist_behind += 1
            iter(each)


def without_tuner(dataset: Any) -> Any:
    """The same dataset, without tf.data's tuner unless the user asks for it.

    When an iterator is dropped, its tuner may miss the signal to end: it looks whether it was cancelled before that is written
    down, and sleeps on. Whoever drops it, as Keras does after each epoch, waits as long: seen as 0.3 to 2.6 s after one epoch in
    three (TensorFlow 2.22). Without it, `AUTOTUNE` means as many calls side by side as there are cores.

    In a graph it stays as it is: options cannot be read there, and it came from here.
    """
    if not tf.executing_eagerly():
        return dataset
    options = tf.data.Options()
    options.autotune.enabled = bool(dataset.options().autotune.enabled)
    if not options.autotune.enabled and hasattr(options.autotune, "initial_parallelism"):  # else no more than 16
        options.autotune.initial_parallelism = os.cpu_count()
    return dataset.with_options(options)


def graph_of(dataset: Any) -> Any:
    """What TensorFlow does to make a dataset, as a `GraphDef`; arrays that it was made of are in it."""
    return graph_pb2.GraphDef.FromString(dataset._as_serialized_graph(external_state_policy=_IGNORE).numpy())


def first_unshuffled(dataset: tf.data.Dataset) -> Any:
    """The first element as if nothing was shuffled, of a dataset made apart: to look at it changes no order of the other."""
    graph = graph_of(dataset)
    below = {node.name: node.input[0] for node in graph.node if node.op.startswith("ShuffleDataset")}
    for node in graph.node:
        for place, name in enumerate(node.input):
            while name in below:
                name = below[name]
            node.input[place] = name
    with tf.device("CPU:0"):
        variant = tf.raw_ops.DatasetFromGraph(graph_def=graph.SerializeToString())
        return next(iter(tf.data.experimental.from_variant(variant, dataset.element_spec)))
