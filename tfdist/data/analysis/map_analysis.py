"""Checks whether a traced `tf.data.Dataset.map` function is pure and works per sample."""

import enum
import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

import tensorflow as tf

from tfdist.data.analysis.dataset_info import FunctionInfo
from tfdist.data.batches import with_unknown_batch_size
from tfdist.data.randomness.random_maps import has_constant_seed, has_draws, is_draw
from tfdist.graph.op_types import (
    READ_ONLY,
    SELF_SEEDING,
)
from tfdist.graph.traversal import called_graphs
from tfdist.spmd.independence import why_not_independent

# Ops that TensorFlow marks as stateful, but that only read or report, or call functions, which are
# analyzed too.
ONLY_READ = READ_ONLY | frozenset(
    (
        "Assert Case DatasetToSingleElement FixedLengthRecordDatasetV2 HashTableV2 If Print "
        "PrintV2 RangeDataset ReduceDataset StatefulPartitionedCall TFRecordDataset "
        "TFRecordDatasetV2 TensorDataset TensorSliceDataset TextLineDataset VarHandleOp While"
    ).split()
)
SEEDLESS = SELF_SEEDING | {"SamplingDataset", "ShuffleAndRepeatDataset", "ShuffleDataset"}


class Effect(enum.Enum):
    """What an operation does besides computing its result from its inputs."""

    PYTHON = (
        "calls Python, which may be stateful: use numpy_function(..., stateful=False) unless it is "
        "random, or else distribute(shard_input=True)"
    )
    DRAWS = "draws random numbers"
    MODIFIES_STATE = "modifies state"
    UNKNOWN = "may be stateful"
    OPAQUE = "calls a function that cannot be inspected"


class Impurity(NamedTuple):
    """An effect, and the type of the operation that has it."""

    effect: Effect
    operation: str

    def __str__(self) -> str:
        return f"{self.effect.value} ({self.operation})"


# By patterns of operation types; the first that matches applies.
_EFFECTS = {
    r"PyFunc|GeneratorDataset": Effect.PYTHON,
    (
        r"Random|Uniform|Normal|Multinomial|Rng|Distorted|Seed|Shuffle|Sampl|Fractional"
        r"|NonDeterministic"
    ): Effect.DRAWS,
    r"Assign|Scatter(?!Nd$)|Insert|Remove|Import|Apply|Write|Enqueue": Effect.MODIFIES_STATE,
}


def trace(
    function: Callable[..., object], element_spec: object
) -> tf.types.experimental.ConcreteFunction:
    """Traces a function as `map` does, with the first axis of each dense tensor unknown.

    Raises what the function raises.
    """
    # In a graph a real dataset would be stateful, and so be created in each step.
    any_dataset = (
        tf.data.experimental.to_variant(tf.data.Dataset.range(0))
        if tf.executing_eagerly()
        else tf.raw_ops.OptionalNone()
    )
    dataset = tf.data.experimental.from_variant(
        any_dataset, tf.nest.map_structure(with_unknown_batch_size, element_spec)
    )
    wrapper = dataset.map(function)._map_func
    return FunctionInfo.as_written.get(wrapper, wrapper.function)


def why_not_pure(graph: tf.Graph, *, may_draw: bool = False) -> str:
    """Returns why a function, or one that it calls, is not pure; "" if it is pure.

    A pure function can be applied to only some elements, or in another process. With `may_draw`,
    drawing random numbers counts as pure; the caller must then give each rank a separate stream.
    """
    return str(next(impurities(graph, may_draw=may_draw), ""))


def impurities(graph: tf.Graph, *, may_draw: bool = False) -> Iterator[Impurity]:
    """Yields all that makes a function impure; see `why_not_pure`."""
    for op in graph.get_operations():
        if may_draw and is_draw(op):
            continue
        if (op.op_def.is_stateful and op.type not in ONLY_READ) or op.type in SEEDLESS:
            effects = (effect for name, effect in _EFFECTS.items() if re.search(name, op.type))
            yield Impurity(next(effects, Effect.UNKNOWN), op.type)
        for called in called_graphs(op):
            if called:
                yield from impurities(called, may_draw=may_draw)
            else:
                yield Impurity(Effect.OPAQUE, op.type)


def why_not_per_sample(graph: tf.Graph, *, may_draw: bool = False) -> str:
    """Returns why a function from `trace` cannot be applied to a shard; "" if it can.

    The function can be applied to a shard if sharding its input gives the same result as sharding
    its output.

    The analysis is conservative: the effect of every op must be known for certain. Values may still
    differ in the last bit, since TensorFlow computes some ops (`exp`, `matmul`) differently for
    fewer samples.
    """
    reason = why_not_pure(graph, may_draw=may_draw)
    if reason:
        return reason
    draws = may_draw and has_draws(graph)
    if draws and not all(tensor.shape[1:].is_fully_defined() for tensor in graph.outputs):
        return "draws random numbers and returns a dynamic shape, which may differ between shards"
    return why_not_independent(graph, has_own_seeds=draws and not has_constant_seed(graph))
