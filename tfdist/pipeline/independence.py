"""Checks that a model treats samples independently, which splitting a batch requires."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Iterator, Sequence

import tensorflow as tf
from tensorflow.python.distribute import distribute_lib

from tfdist._compat.calls import current_call
from tfdist._compat.keras_version import keras
from tfdist.attached import Field, Record
from tfdist.data.batches import take_shard
from tfdist.errors import UnsupportedStepError
from tfdist.spmd.independence import for_any_batch_size
from tfdist.spmd.rules.keras_layers import is_per_sample_model
from tfdist.step.batch_norm.choice import batch_norm_layers, MIN_SAMPLES, small_shards_error
from tfdist.step.layer_independence import why_samples_are_combined, without_batch_statistics
from tfdist.step.runner import runner_of

_log = logging.getLogger(__name__)


class _MixingInfo(Record):
    """Of a `fit`, or of a model for all its calls of `train_on_batch`."""

    is_examined = Field[bool](False)


def check_batch_norm(model: keras.Model, samples: int) -> None:
    """Refuses to normalize by the statistics of a few samples.

    Args:
        model: The plain model.
        samples: How many samples of a split batch a stage sees at a time.
    """
    layers = [layer.name for layer in batch_norm_layers(model)]
    if layers and samples < MIN_SAMPLES:
        raise small_shards_error(layers, samples, "a pipeline")


def check_mixing(
    model: keras.Model, microbatches: int, read: Callable[[], Sequence[object]]
) -> None:
    """Refuses to normalize unlike microbatches of the first batch; does nothing for later ones.

    For that batch this is a collective: every rank must call it.

    Args:
        model: The pipeline.
        microbatches: How many of them a pipeline makes of its shard.
        read: Returns a list with this pipeline's shard, or an empty one if another rank has it.
    """
    call = current_call()
    info = _MixingInfo(call if call is not None and call.method == "fit" else model)
    if info.is_examined:
        return
    info.is_examined = True
    runner = runner_of(model.distribute_strategy)
    is_auto = runner.options.sync_batch_norm == runner.options.loss_reduction == "auto"
    # Clients do not step together, and a worker that joins has missed the first batch.
    if not is_auto or runner.sync.has_client_data or runner.group.is_joining:
        return
    layers = [
        layer.name
        for layer in batch_norm_layers(model.model)
        if microbatches > 1 or not layer.synchronized
    ]
    if layers:
        parts = [take_shard(one, k, microbatches) for one in read() for k in range(microbatches)]
        runner.batch_norm.check_microbatches(layers, parts, microbatches)


def why_batches_stay_whole(model: keras.Model) -> str:
    """Returns how a sample's result depends on the rest of its batch; "" if it does not.

    The layers' losses are checked when the stages are traced; see `tfdist.spmd.loss_reductions`.
    """
    reason = _padding(model)
    if not reason and not is_per_sample_model(model):
        reason = _traced(model, leaves_scope=tf.distribute.has_strategy())
    return reason


def refuse_split_batches(strategy: tf.distribute.Strategy, reason: str) -> None:
    """Refuses a model that would differ on parts of a batch, unless the user has accepted that."""
    if runner_of(strategy).options.loss_reduction == "auto":
        raise UnsupportedStepError(
            "A pipeline runs layers on part of a batch at a time, which may not give the plain "
            f"model's result: {reason}. To accept what each part gives, create the model after "
            'tfdist.distribute(pipelined=..., loss_reduction="mean").'
        )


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
    if len(model.inputs) == 1 and isinstance(model, keras.Sequential):
        structure = model.inputs[0]
    else:
        structure = model.input

    def forward(*inputs: tf.Tensor) -> object:
        with _without_strategy() if leaves_scope else contextlib.nullcontext():
            with without_batch_statistics(model):
                return model(tf.nest.pack_sequence_as(structure, inputs), training=True)

    try:
        graph = for_any_batch_size(forward, model.inputs).get_concrete_function().graph
    except Exception:  # the user's layers may need a known batch size, or inputs that are not dense
        _log.debug("The model cannot be traced with a dynamic batch size.", exc_info=True)
        if leaves_scope:  # an inlined function lacks AutoGraph
            return _traced(model, leaves_scope=False)
        return "its layers cannot be traced for batches of any size"

    return why_samples_are_combined(graph)
