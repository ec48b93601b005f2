"""Finds the number of replicas, or the per-replica batch size, in a traced step."""

import math

import tensorflow as tf

from tfdist.per_replica.dataflow.operations import label_of
from tfdist.per_replica.heuristics.replica_count_reads import ReplicaCountReads, Use
from tfdist.spmd.placement import is_sum
from tfdist.spmd.plan import Plan
from tfdist.spmd.scheduling import walk


def uses_replica_count(plan: Plan, model: object, reads: ReplicaCountReads, replicas: int) -> bool:
    """Returns whether a traced step computes with `num_replicas_in_sync`."""
    if reads.untracked(model) == "model" or any(map(_has_count, plan.graphs)):
        return True
    may_hide_count = Use.UNTRACKED in reads.uses and model is not None and plan.is_per_sample
    return may_hide_count and _scales_by_inverse(plan, replicas)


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
