"""The logs of a step, over all replicas."""

from collections.abc import Mapping
from typing import Any

import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import KERAS_3
from tfdist._compat.user_code import has_custom_step
from tfdist._compat.variables import unwrap


def global_metrics(call: Call | None, outputs: Any, means: Mapping[str, Any]) -> dict[str, Any]:
    """Computes the metrics that a step reports from their state over all replicas.

    Keras 3 averages what each replica reports, which is wrong for a metric that is no mean, such as AUC, and for replicas with
    different numbers of rows. Returned are those among the step's `outputs`, by name; `means` are those of what it returned.
    """
    if call is None or call.method.startswith("predict") or not isinstance(outputs, Mapping):
        return {}
    results = call.model.get_metrics_result()
    found = {name: results[name] for name in outputs if name in results and not isinstance(results[name], Mapping)}
    # Those that were compiled are one metric, whose result has a name for each.
    metrics = {metric.name: metric for metric in call.model.metrics}
    groups = {name: outputs[name] for name in metrics if isinstance(outputs.get(name), Mapping)}
    found |= {name: {inner: results[inner] for inner in group} for name, group in groups.items() if group.keys() <= results.keys()}
    tracker: Any = getattr(call.model, "_loss_tracker", None) if KERAS_3 else None
    is_of_compile = tracker is not None and metrics.get(tracker.name) is tracker
    if is_of_compile and tracker.name in found.keys() & means.keys() and has_custom_step(call.model):
        # `compile` has made it, also for a step that counts the loss for itself.
        counted, mean = found[tracker.name], means[tracker.name]
        is_counted = tf.convert_to_tensor(unwrap(tracker.count)) > 0
        found[tracker.name] = tf.where(is_counted, counted, tf.cast(mean, counted.dtype))
    return found
