"""Checks a step that is written for one process, but has no global batch to be traced on.

Keras's own step is right on shards if the model treats each sample alone, and if the losses of its
layers are means. What a custom step means cannot be known, so the user must state it.
"""

from __future__ import annotations

import contextlib
import logging
import weakref
from collections.abc import Iterator, Sequence

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import overridden_methods, overrides_apply, replaced_step_methods
from tfdist._compat.models.losses import PenaltyInfo
from tfdist.comm.process_group import ProcessGroup
from tfdist.compatibility import check_compatible, Feature
from tfdist.graph.traversal import user_line
from tfdist.spmd.loss_reductions import classify_tensors, CONSTANT, MEAN, SAMPLES
from tfdist.step.global_batch.batch_sizes import static_sizes
from tfdist.step.global_batch.tracing import Trace, trace_globally
from tfdist.step.layer_independence import why_samples_are_combined, without_batch_statistics
from tfdist.step.mode import Decision, Facts, Reason
from tfdist.step.refusals import unproven_on_shards
from tfdist.step.step import Step

_log = logging.getLogger(__name__)


class ShardCheck:
    """Checks each step of each model once. It does not communicate."""

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self._checked: weakref.WeakKeyDictionary[object, set[str]] = weakref.WeakKeyDictionary()

    @contextlib.contextmanager
    def checking(
        self, step: Step, facts: Facts, decision: Decision, batch: object
    ) -> Iterator[None]:
        """Checks the step that is traced, or runs eagerly, within this context.

        Args:
            step: The step.
            facts: What is known of the step.
            decision: Why the step has no global batch.
            batch: One replica's shard of the batch.

        Raises:
            IncompatibleFeaturesError: If the user has stated that steps are partitioned.
            UnsupportedStepError: If the step may differ from that of one process.
        """
        check_compatible(
            {
                Feature.STATED_PARTITIONING: facts.options.partition_steps == "always",
                Feature.PER_RANK_DATA: facts.has_per_rank_data,
                Feature.KFAC: facts.trains_with_kfac,
            }
        )
        if step.model is None or not self._group.active_world.splits_batches:
            yield
            return

        def refuse(problem: str) -> None:
            if problem:
                raise unproven_on_shards(step.name, f"it {decision.explanation}, and {problem}")

        refuse(_custom_method(step))
        checked = self._checked.setdefault(step.model, set())
        if facts.is_per_sample_model or step.name in checked:
            yield
            return
        # With `partition_steps=False`, the user says that the layers keep samples apart.
        is_declared = decision.reason is Reason.NOT_PARTITIONED
        if facts.is_eager:
            refuse(_problem_with_layers(step, batch, is_declared=is_declared))
            yield
        else:
            yield  # first, since Keras 2 builds layers in the step, for the shard's size
            refuse(_problem_with_layers(step, batch, is_declared=is_declared))
        checked.add(step.name)


def _custom_method(step: Step) -> str:
    if step.is_prediction:
        return ""
    methods = replaced_step_methods(step.model) & {step.method, "compute_loss"}
    if methods:
        return f"its own {min(methods)} may reduce the loss in any way"
    if "compute_metrics" in overridden_methods(step.model):
        return "its own compute_metrics may combine samples"
    if step.method == "train_step" and overrides_apply(step.model):
        return "its optimizer's own method would get one replica's gradients"
    return ""


def _problem_with_layers(step: Step, batch: object, *, is_declared: bool) -> str:
    inputs = keras.utils.unpack_x_y_sample_weight(batch)[0]
    traced = _trace_layers(step, inputs, None)
    if traced is None and is_declared:
        traced = _trace_layers(step, inputs, static_sizes(inputs))
        if traced is None:
            return ""  # as with NumPy code under `run_eagerly`
    if traced is None:
        return "its layers cannot be traced for batches of any size"

    trace, losses = traced
    if not is_declared and (reason := why_samples_are_combined(trace.graph)):
        return reason
    return "" if step.is_prediction else _problem_with_losses(trace, losses)


def _trace_layers(
    step: Step, inputs: object, sizes: Sequence[int] | None
) -> tuple[Trace, list[tf.Tensor]] | None:
    """Returns a forward pass and the losses of its layers; None if it cannot be traced."""
    model: keras.Model = step.model
    losses: list[tf.Tensor] = []

    def forward(inputs: object) -> object:
        outputs = model(inputs, training=step.method == "train_step")
        losses.extend(filter(tf.is_symbolic_tensor, model.losses))
        return outputs

    try:
        with without_batch_statistics(model):
            return trace_globally(forward, ((inputs,), {}), sizes), losses
    except Exception:  # the user's layers may raise anything
        _log.debug("The layers of %s cannot be traced.", step.name, exc_info=True)
        return None


def _problem_with_losses(trace: Trace, losses: Sequence[tf.Tensor]) -> str:
    graph = trace.graph
    captures = set(map(id, graph.internal_captures))
    input_kinds = {tensor.name: SAMPLES for tensor in graph.inputs if id(tensor) not in captures}
    kinds = classify_tensors(graph, input_kinds, graph.outputs)
    for loss in losses:
        if loss.graph is not graph or PenaltyInfo(loss).is_sum:
            continue
        if kinds[loss.name] not in (CONSTANT, MEAN, SAMPLES):
            return f"the loss at {user_line(loss.op)} may not be a mean over the samples"
    return ""
