"""Finds what keeps a forward pass from running on a part of its batch."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.graph.traversal import user_line
from tfdist.spmd.effects import is_random
from tfdist.spmd.independence import batch_dependencies
from tfdist.spmd.rules import RULES
from tfdist.state.metric_handles import accesses_metric_state
from tfdist.step.batch_norm.choice import batch_norm_layers


@contextlib.contextmanager
def without_batch_statistics(model: keras.Model) -> Iterator[None]:
    """Makes batch normalization use its moving statistics in training, to check other layers."""
    layers = batch_norm_layers(model)
    for layer in layers:
        layer._trainable = False  # the public setter would change the variables too
    try:
        yield
    finally:
        for layer in layers:
            layer._trainable = True


def why_samples_are_combined(graph: tf.Graph) -> str:
    """Returns how a result or a variable may depend on the whole batch; "" if none does.

    Args:
        graph: A forward pass for batches of any size, traced `without_batch_statistics`.
    """
    ops = [op for op in batch_dependencies(graph) if not _is_harmless(op)]
    if not ops:
        return ""
    op = next((op for op in ops if op.type in RULES), ops[0])
    verb = "combines" if op.type in RULES else "may combine"
    return f"a layer {verb} different samples of a batch, by {op.type} at {user_line(op)}"


def _is_harmless(op: tf.Operation) -> bool:
    """Returns whether an operation draws noise, updates a metric or splits text."""
    if is_random(op.type):
        return bool(op.type != "RandomShuffle")
    if op.inputs and op.inputs[0].dtype == tf.resource and accesses_metric_state(op):
        return True
    return any(tensor.dtype == tf.string for tensor in op.inputs)
