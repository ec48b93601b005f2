"""Checks that a model treats samples independently, which splitting a batch requires."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator

import tensorflow as tf
from tensorflow.python.distribute import distribute_lib

from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import has_user_code
from tfdist.errors import UnsupportedError
from tfdist.graph.user_code import is_library_module
from tfdist.spmd.effects import is_random
from tfdist.spmd.independence import batch_dependencies, for_any_batch_size
from tfdist.spmd.rules import RULES

_log = logging.getLogger(__name__)


def refuse_batch_normalization(model: keras.Model, microbatches: int) -> None:
    """Refuses to compute a layer's statistics on micro-batches, which the user has not chosen."""
    layers = [
        layer.name
        for layer in model._flatten_layers()
        if isinstance(layer, keras.layers.BatchNormalization) and layer.trainable
    ]
    if layers and microbatches > 1:
        raise UnsupportedError(
            "Batch normalization would see only one micro-batch at a time, and train differently "
            'from the plain model. To accept that, give PipelineModel schedule="gpipe", and keep '
            "micro-batches at 32 samples or more. Otherwise freeze these layers, or use "
            "LayerNormalization.",
            layers=layers[:5],
            microbatches=microbatches,
        )


def warn_of_batch_dependence(model: keras.Model) -> None:
    """Warns if a sample's result depends on the rest of its batch.

    This is not an error: a mask may cancel padding, and micro-batch statistics may be intended.
    The layers' losses are checked when the stages are traced; see `loss_reductions`.
    """
    reason = _padding(model)
    if not reason and (has_user_code(model) or _has_custom_activation(model)):
        reason = _traced(model, leaves_scope=tf.distribute.has_strategy())
    if reason:
        _log.warning(
            "A pipeline runs layers on part of a batch at a time, so %s may train differently "
            "from the plain model: %s.",
            model.name,
            reason,
        )


def _has_custom_activation(model: keras.Model) -> bool:
    for layer in model._flatten_layers():
        for name in ("activation", "recurrent_activation"):
            activation = getattr(layer, name, None)
            module = getattr(activation, "__module__", None) or ""
            if callable(activation) and not is_library_module(module):
                return True
    return False


def _padding(model: keras.Model) -> str:
    for layer in model._flatten_layers():
        config = layer.get_config() if isinstance(layer, keras.layers.TextVectorization) else {}
        if (
            config.get("output_mode") == "int"
            and config["output_sequence_length"] is None
            and not config["ragged"]
        ):
            return f"{layer.name} pads to the longest text; set its output_sequence_length"
    return ""


@contextlib.contextmanager
def _without_strategy() -> Iterator[None]:
    """Leaves the strategy's scope, in which losses like `tf.nn.compute_average_loss` fail."""
    was_inlining = tf.config.functions_run_eagerly()
    # A layer's `tf.function` would cache this trace and reuse it in training, on this rank alone,
    # so inline such functions.
    tf.config.run_functions_eagerly(True)
    distribute_lib._push_per_thread_mode(distribute_lib._get_default_replica_mode())
    try:
        yield
    finally:
        distribute_lib._pop_per_thread_mode()
        tf.config.run_functions_eagerly(was_inlining)


def _traced(model: keras.Model, *, leaves_scope: bool) -> str:
    """Traces inference, in which batch normalization does not look across the batch."""
    if len(model.inputs) == 1 and isinstance(model, keras.Sequential):
        structure = model.inputs[0]
    else:
        structure = model.input

    def forward(*inputs: tf.Tensor) -> object:
        with _without_strategy() if leaves_scope else contextlib.nullcontext():
            return model(tf.nest.pack_sequence_as(structure, inputs), training=False)

    try:
        graph = for_any_batch_size(forward, model.inputs).get_concrete_function().graph
    except Exception:  # the user's layers may need a known batch size, or inputs that are not dense
        _log.debug("The model cannot be traced with a dynamic batch size.", exc_info=True)
        if leaves_scope:  # an inlined function lacks AutoGraph
            return _traced(model, leaves_scope=False)
        return ""

    op_types = [op.type for op in batch_dependencies(graph) if not _is_harmless(op)]
    if any(op_type in RULES for op_type in op_types):
        return "a layer combines different samples of a batch"
    if op_types:
        return f"a layer uses {op_types[0]}, which may combine samples"
    return ""


def _is_harmless(op: tf.Operation) -> bool:
    """Returns whether an operation draws noise, or splits text, whose padding is checked apart."""
    if is_random(op.type):
        return op.type != "RandomShuffle"
    return any(tensor.dtype == tf.string for tensor in op.inputs)
