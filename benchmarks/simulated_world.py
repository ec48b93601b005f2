"""Plans and traces the exchange and update of a 7B model, as rank 0 of a simulated job.

    python benchmarks/simulated_world.py

The strategy and the optimizers are the real ones, but variables hold no values, and the backend
only records its messages. Like NCCL, it has only collectives with equal shards. There is no forward
or backward pass, and nothing is compiled or run.
"""

import argparse
import contextlib
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from unittest import mock

import common
import keras
import numpy as np
import tensorflow as tf
from tensorflow.python.ops.resource_variable_ops import UninitializedVariable

import tfdist
from tfdist._compat.calls import Call, within
from tfdist._compat.variables import fill, unwrap
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.communicator import Communicator
from tfdist.comm.backends.local import LocalControlPlane
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.comm.reducers import to_owner
from tfdist.integration.optimizers.update_hook import hook_updates
from tfdist.plans.shards import RowLayout
from tfdist.xla.scopes import XlaInfo

BLOCK = [(4096,), *[(4096, 4096)] * 4, (4096,), (4096, 11008), (4096, 11008), (11008, 4096)]
SHAPES = [*BLOCK * 32, (4096,), (4096, 32000)]
"""The weights of Llama 2 7B, without the input table, which is sharded separately."""
OPTIMIZERS = {
    "Adam": keras.optimizers.Adam,
    "clipvalue": lambda: keras.optimizers.Adam(clipvalue=1.0),
    "clipnorm": lambda: keras.optimizers.Adam(clipnorm=1.0),
    "global_clipnorm": lambda: keras.optimizers.Adam(global_clipnorm=1.0),
    "GlobalClip": lambda: tfdist.optimizers.GlobalClip(
        keras.optimizers.Adam(), global_clipnorm=1.0
    ),
    "Lamb": keras.optimizers.Lamb,
    "LARS": tfdist.optimizers.LARS,
    "Adafactor": keras.optimizers.Adafactor,
}
ROUNDS = 7


class SimulatedControlPlane(LocalControlPlane):
    """A control plane on which all other ranks send what this one does."""

    def __init__(self, size: int) -> None:
        self.size = size

    def all_gather_array(self, array: np.ndarray) -> np.ndarray:
        return np.concatenate([array] * self.size)


class RecordingGroup(Subgroup):
    """Collectives that record their messages, and return a tensor of the right shape.

    Attributes:
        lengths: The elements of each message, with the shards of all ranks.
        traffic: The elements of one all-reduce that would send as much as these messages.
    """

    rank = 0

    def __init__(self, size: int) -> None:
        self.size = size
        self.lengths: list[int] = []
        self.traffic = 0.0

    def reduce_scatter(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return self._record(tensor, tensor.shape[0] // self.size, cost=0.5)

    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return self._record(tensor, tensor.shape[0] * self.size, cost=0.5)

    def all_reduce(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return self._record(tensor, tensor.shape[0], cost=1.0)

    def all_to_all(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        raise NotImplementedError("Compression is not simulated.")

    def _record(self, tensor: tf.Tensor, result_length: int, cost: float) -> tf.Tensor:
        self.lengths.append(max(tensor.shape[0], result_length))
        self.traffic += cost * self.lengths[-1]
        result = tf.numpy_function(np.copy, [tensor], tensor.dtype)
        result.set_shape([result_length])
        return result


class SimulatedBackend(Backend):
    """A backend whose only group is that of all ranks."""

    name = "simulated"
    in_order = True

    def __init__(self, world: RecordingGroup) -> None:
        self._world = world
        self.size = world.size

    def all_reduce(self, tensors: list[tf.Tensor], name: str) -> list[tf.Tensor]:
        return [self._world.all_reduce(tensor, name) for tensor in tensors]

    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return self._world.all_gather(tensor, name)

    def group(self, groups: Sequence[Sequence[int]]) -> Subgroup:
        return self._world


def create_strategy(world: RecordingGroup, **options: object) -> tf.distribute.Strategy:
    communicator = Communicator(SimulatedControlPlane(world.size), SimulatedBackend(world))
    with mock.patch("tfdist.strategy.assembly.create_communicator", return_value=communicator):
        strategy = tfdist.HierarchicalStrategy(**options)
    # These would read the values of new variables.
    runner = strategy.extended.runner
    runner.initial_values.add = lambda variable: None
    runner.updater.on_variable_created = lambda variable: None
    return strategy


def create_empty(next_creator: Callable[..., tf.Variable], **kwargs: object) -> tf.Variable:
    """Creates a matrix that declares its shape, and holds no rows."""
    shape = tf.TensorShape(kwargs["shape"])
    if shape.rank is None and callable(kwargs["initial_value"]):  # as in Keras 3.8
        initialize = tf.function(kwargs["initial_value"], autograph=False)
        shape = initialize.get_concrete_function().output_shapes
    if shape.rank != 2:
        return next_creator(**kwargs)
    variable = UninitializedVariable(shape=shape, dtype=tf.float32, name=kwargs["name"])
    fill(variable, tf.zeros([0, shape[1]]))
    return variable


def trace(
    world: RecordingGroup,
    shapes: Sequence[Sequence[int]],
    step: Callable[[list[tf.Tensor]], object],
    *,
    xla: bool = True,
) -> dict[str, float]:
    """Traces a function of gradients, with the messages of a compiled step or an uncompiled one."""

    @tf.function(autograph=False)
    def traced(gradients: list[tf.Tensor]) -> None:
        XlaInfo(tf.compat.v1.get_default_graph()).compiled_devices = ("GPU:0",) if xla else ()
        step(gradients)

    specs = [tf.TensorSpec(shape) for shape in shapes]
    start_s = time.process_time()
    graph = traced.get_concrete_function(specs).graph
    trace_s = time.process_time() - start_s
    # Most of a compiled update is in nested functions.
    nested = sum(len(function.node_def) for function in graph.as_graph_def().library.function)
    return {
        "trace_s": trace_s,
        "operations": len(graph.get_operations()) + nested,
        "messages": len(world.lengths),
        "largest_message": max(world.lengths),
        "traffic": world.traffic / sum(spec.shape.num_elements() for spec in specs),
    }


class ShardedOptimizer:
    """A model with `shard_optimizer` on some ranks."""

    def __init__(self, shapes: Sequence[Sequence[int]], ranks: int, optimizer: str) -> None:
        self._shapes = shapes
        self._world = RecordingGroup(ranks)
        self._strategy = create_strategy(self._world, shard_optimizer=True, shard_embeddings=False)
        with tf.variable_creator_scope(create_empty), self._strategy.scope():
            model = keras.Model()
            for index, shape in enumerate(shapes):
                model.add_weight(shape=shape, initializer="zeros", name=f"weight_{index}")
            model.compile(OPTIMIZERS[optimizer]())
            model.optimizer.build(model.trainable_variables)
        hook_updates(model.optimizer)
        self._model = model
        self._planner = mock.Mock(wraps=to_owner.plan_owner_messages)

    def trace(self, *, xla: bool = True) -> dict[str, float]:
        model = self._model

        def step(gradients: list[tf.Tensor]) -> None:
            self._strategy.run(lambda: model.optimizer.apply(gradients, model.trainable_variables))

        with self._in_fit(), mock.patch.object(to_owner, "plan_owner_messages", self._planner):
            return trace(self._world, self._shapes, step, xla=xla)

    def time_planning(self) -> float:
        """Repeats the assignment of owners and all plans of the trace, and returns the seconds."""
        variables = [unwrap(variable) for variable in self._model.trainable_variables]
        for variable in variables:
            variable.tfdist_owners = {}
        start_s = time.process_time()
        with self._in_fit():
            self._strategy.extended.runner.updater.owners(variables)
        for call in self._planner.call_args_list:
            to_owner.plan_owner_messages(*call.args, **call.kwargs)
        return time.process_time() - start_s

    @contextlib.contextmanager
    def _in_fit(self) -> Iterator[None]:
        with within(Call("fit", self._model, {})):
            yield


def trace_all_reduce(
    shapes: Sequence[Sequence[int]], ranks: int, **options: object
) -> dict[str, float]:
    """Traces the buckets of replicated training."""
    world = RecordingGroup(ranks)
    group = create_strategy(world, **options).extended.group
    return trace(world, shapes, lambda gradients: group.all_reduce([[g] for g in gradients]))


def trace_sharded_weights(shapes: Sequence[Sequence[int]], ranks: int) -> dict[str, float]:
    """Traces the collectives of `shard_weights`: a reduce-scatter and two all-gathers a weight."""
    world = RecordingGroup(ranks)
    collectives = create_strategy(world, shard_weights=True).extended.runner.weights._collectives

    def step(gradients: list[tf.Tensor]) -> None:
        for gradient, shape in zip(gradients, shapes, strict=True):
            layout = RowLayout.of(shape, ranks)
            number = collectives.add_gradient(gradient, None)
            shard = collectives.reduce_scatter(gradient, layout, number)
            for _ in range(2):
                collectives.all_gather(shard, layout, shape)

    return trace(world, shapes, step)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--ranks", type=int, default=512, help="Adam also runs on a tenth of them.")
    parser.add_argument("--optimizers", nargs="*", choices=OPTIMIZERS, default=list(OPTIMIZERS)[1:])
    parser.add_argument("--no-xla", action="store_true", help="Plan an uncompiled step.")
    arguments = parser.parse_args()
    ranks = arguments.ranks
    xla = not arguments.no_xla
    traces = {}

    def report(name: str, result: dict[str, float]) -> None:
        traces[name] = result
        print(name, result, flush=True)

    jobs = {size: ShardedOptimizer(SHAPES, size, "Adam") for size in (max(2, ranks // 10), ranks)}
    for size, job in jobs.items():
        report(f"Adam on {size}", job.trace(xla=xla))
    planning_s = {size: [] for size in jobs}
    for _ in range(ROUNDS):
        for size, job in jobs.items():
            planning_s[size].append(job.time_planning())
    for size, times in planning_s.items():
        spread = f"{min(times):.3f} to {max(times):.3f}"
        print(f"Planning for {size} ranks: {statistics.median(times):.3f} s ({spread})")

    for name in arguments.optimizers:
        report(f"{name} on {ranks}", ShardedOptimizer(SHAPES, ranks, name).trace(xla=xla))
    report(f"all-reduce on {ranks}", trace_all_reduce(SHAPES, ranks))
    report(f"shard_weights on {ranks}", trace_sharded_weights(SHAPES, ranks))
    common.write("simulated_world", {"planning_s": planning_s, "traces": traces})


if __name__ == "__main__":
    main()
