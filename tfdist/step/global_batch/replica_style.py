"""Recognizes steps that are written for replicas, as `tf.distribute` teaches.

Such a step describes one shard and not the global batch, so it keeps running on each replica, where
`tfdist.dataflow` scales its losses.
"""

import math

import tensorflow as tf

from tfdist.dataflow.operations import label_of
from tfdist.graph.traversal import interface_of
from tfdist.graph.user_code import user_line
from tfdist.spmd.placement import is_sum
from tfdist.spmd.plan import Plan
from tfdist.spmd.program import Kind
from tfdist.spmd.scheduling import walk
from tfdist.step.analysis.replica_count_reads import ReplicaCountReads, Use
from tfdist.step.global_batch.execution import ONE_SAMPLE
from tfdist.step.global_batch.tracing import COLLECTIVES, replica_uses

USES_COUNT = "computes with num_replicas_in_sync"
HAS_LOCAL_CONSTANT = "has a constant for the per-replica batch size"


def why_per_replica(
    plan: Plan, model: object, reads: ReplicaCountReads, replicas: int, batch_size: int | None
) -> str:
    """Returns what makes a traced step one for replicas, as a verb phrase; "" if nothing does."""
    uses = replica_uses(plan.graphs)
    if uses:
        return COLLECTIVES if COLLECTIVES in uses else min(uses)

    has_scaled_batch = Use.MULTIPLIED in reads.uses and model is not None
    if has_scaled_batch and has_local_constant(plan, replicas, batch_size):
        return HAS_LOCAL_CONSTANT
    if reads.untracked(model) == "model" or any(map(_has_count, plan.graphs)):
        return USES_COUNT
    kinds = {node.kind for node in walk(plan.block)}
    is_per_sample = not plan.gathers and not kinds & {Kind.SELECT, Kind.LOCAL_LOOKUP}
    may_hide_count = Use.UNTRACKED in reads.uses and model is not None and is_per_sample
    if may_hide_count and _scales_by_inverse(plan, replicas):
        return USES_COUNT

    # Inlining Keras 2's recurrent layers would keep TensorFlow from replacing them by cuDNN's.
    on_gpus = "GPU" in tf.distribute.get_strategy().extended.worker_devices[0]
    if on_gpus and is_per_sample:
        for graph in plan.graphs:
            if any(interface_of(graph, name) for name in graph._functions):
                return "has a recurrent layer of Keras 2"
    return ""


def doubt_about(plan: Plan) -> str:
    """Returns why a step may give another result on shards than its plan would; "" if it cannot."""
    if plan.fallback_reason and plan.fallback_reason != ONE_SAMPLE:
        return plan.fallback_reason
    if plan.gathers:
        return f"{plan.gathers[0].operation} at {plan.gathers[0].line} may need other samples"
    if COLLECTIVES not in replica_uses(plan.graphs):
        for node in walk(plan.block):
            if node.op.type in ("Range", "Where") and node.outputs[0].has_batch_axis:
                return f"{user_line(node.op)} numbers the samples of the batch"
    return ""


def has_local_constant(plan: Plan, replicas: int, batch_size: int | None) -> bool:
    """Returns whether the per-replica batch size, and not the global one, meets the batch axis."""
    if batch_size is None or batch_size % replicas:
        return False
    constants = plan.constants
    return batch_size // replicas in constants and batch_size not in constants


def _has_count(graph: tf.Graph) -> bool:
    """Returns whether a constant of a graph was made from the number of replicas."""
    tensors = [op.outputs[0] for op in graph.get_operations() if op.type == "Const"]
    for tensor in (*tensors, *graph.function_captures.by_val_external.values()):
        label = label_of(tensor) if isinstance(tensor, tf.Tensor) else None
        if label is not None and label.factor != 1:
            return True
    return False


def _scales_by_inverse(plan: Plan, replicas: int) -> bool:
    """Returns whether a loss is scaled by a constant that may be `1.0 / replicas`."""
    for node in walk(plan.block):
        if node.op.type in ("Mul", "RealDiv") and is_sum(node.outputs[0].placement):
            expected = 1 / replicas if node.op.type == "Mul" else replicas
            for tensor in node.op.inputs:
                is_number = tensor.shape.rank == 0 and tensor.dtype.is_floating
                if tensor.op.type == "Const" and is_number and node.outputs[0].shape == ():
                    if math.isclose(tf.get_static_value(tensor), expected, rel_tol=1e-3):
                        return True
    return False
