"""Runs the partitioner in one process, with all replicas on one device and no strategy."""

import numpy as np
import tensorflow as tf
from tensorflow.python.framework import func_graph

from tfdist.data.batches import shard_bounds
from tfdist.spmd.builder import build
from tfdist.spmd.placement import Batch, Multiple, Sharded
from tfdist.spmd.plan import plan_graph
from tfdist.spmd.program import Value
from tfdist.spmd.resharding import length_of, Resharder, Shards


class LocalMesh:
    def __init__(self, size):
        self.size = size
        self.indices = range(size)
        self.devices = ["CPU:0"] * size

    def seed_offset(self, replica):
        return replica

    def bounds(self, total, replica):
        return shard_bounds(total, replica, self.size)

    def all_reduce(self, values):
        return [[tf.add_n(terms)] * self.size for terms in values]

    def all_gather(self, tensors):
        return tf.concat(tensors, 0)


def plan_of(fn, inputs, *, static=False, dynamic_axes=(), global_randomness=True):
    """Traces `fn` on the global batch; returns its graph, its plan and the batch."""
    batch = Batch(0, len(inputs[0]) if static else None)
    specs = []
    for tensor in map(tf.convert_to_tensor, inputs):
        shape = [None if axis in dynamic_axes else dim for axis, dim in enumerate(tensor.shape)]
        specs.append(tf.TensorSpec([batch.size, *shape[1:]], tensor.dtype))
    graph = func_graph.func_graph_from_py_func(
        "simulated", lambda *args: fn(*args), specs, {}, add_control_dependencies=False
    )
    values = [Value.of(tensor) for tensor in graph.inputs]
    for value in values[: len(inputs)]:
        value.placement = Sharded(0, batch)
        value.shape = (Multiple(batch), *value.shape[1:])
        value.is_data = True
    plan = plan_graph(graph, values, global_randomness=global_randomness, shards_selections=True)
    return graph, plan, batch


def run_partitioned(
    fn, inputs, num_replicas=3, static=False, dynamic_axes=(), global_randomness=True
):
    """Returns the global outputs of `fn(*inputs)` as arrays, and the plan that computed them.

    The size of the last replica's shard is dynamic, as after a short batch; the others are static.
    """
    graph, plan, batch = plan_of(
        fn, inputs, static=static, dynamic_axes=dynamic_axes, global_randomness=global_randomness
    )
    total = len(inputs[0])
    bounds = [shard_bounds(total, replica, num_replicas) for replica in range(num_replicas)]

    def step(*tensors):
        shards = []
        for tensor in tensors:
            own = [tensor[start:end] if end > start else tensor[:1] for start, end in bounds]
            own[-1] = _dynamic(own[-1], [None, *tensor.shape[1:]])
            shards.append(own)
        counts = [end - start for start, end in bounds]
        counts[-1] = _dynamic(counts[-1], [])
        size = total if static else _dynamic(total, [])
        division = Shards(size, counts, list(map(length_of, shards[0])))
        resharder = Resharder(LocalMesh(num_replicas), range(num_replicas), {batch: division})
        deferred = tf.nest.flatten([closure() for closure in graph.deferred_external_captures])
        captures = [[tensor] * num_replicas for tensor in (*graph.external_captures, *deferred)]
        return [copies[-1] for copies in build(plan, shards + captures, resharder)]

    tensors = list(map(tf.convert_to_tensor, inputs))
    results = iter(tf.function(step, autograph=False).get_concrete_function(*tensors)(*tensors))
    outputs = tf.nest.map_structure(
        lambda leaf: None if leaf is None else next(results),
        graph.structured_outputs,
        expand_composites=True,
    )
    return tf.nest.map_structure(lambda x: x if x is None else np.asarray(x), outputs), plan


def _dynamic(value, shape):
    return tf.raw_ops.PlaceholderWithDefault(input=value, shape=shape)
