"""The logs of a step, over all replicas."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import has_custom_step
from tfdist._compat.models.losses import loss_tracker
from tfdist._compat.variables import unwrap
from tfdist.step.outputs import StepResults


def with_global_metrics(call: Call | None, run_step: Callable[[], StepResults]) -> StepResults:
    """Runs a step and computes its metrics, so that XLA compiles these and not each replica's."""
    outputs, means = run_step()
    if not isinstance(outputs, Mapping):
        return outputs, means
    logs = means | global_metrics(call, outputs, means)
    return ({**outputs, **logs} if logs else outputs), logs


def global_metrics(
    call: Call | None, outputs: object, means: Mapping[str, tf.Tensor]
) -> dict[str, tf.Tensor]:
    """Computes the metrics among a step's `outputs` from their state over all replicas.

    `means` holds the global means of the outputs.

    Keras 3 averages what each replica reports, which is wrong for unequal shards, and for a metric
    that is no mean, such as AUC.
    """
    if call is None or call.method.startswith("predict") or not isinstance(outputs, Mapping):
        return {}
    results = call.model.get_metrics_result()
    for name, result in results.items():
        if isinstance(result, float):  # in an eager step, before Keras 3.14
            results[name] = tf.constant(result, tf.float64)
    logs = {
        name: results[name]
        for name in outputs
        if name in results and not isinstance(results[name], Mapping)
    }
    # The compiled metrics are one container, whose result has an entry for each.
    metrics = {metric.name: metric for metric in call.model.metrics}
    for name in metrics:
        group = outputs.get(name)
        if isinstance(group, Mapping) and group.keys() <= results.keys():
            logs[name] = {inner: results[inner] for inner in group}

    tracker: keras.metrics.Mean = loss_tracker(call.model)
    is_default_tracker = tracker is not None and metrics.get(tracker.name) is tracker
    if (
        is_default_tracker
        and tracker.name in logs.keys() & means.keys()
        and has_custom_step(call.model)
    ):
        # `compile` creates the tracker even for a step that never updates it.
        counted = logs[tracker.name]
        mean = means[tracker.name]
        is_counted = tf.convert_to_tensor(unwrap(tracker.count)) > 0
        logs[tracker.name] = tf.where(is_counted, counted, tf.cast(mean, counted.dtype))
    return logs
