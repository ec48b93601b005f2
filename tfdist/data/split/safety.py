"""Refuses to split a pipeline whose transformations or functions are not known to be safe.

After a split, a function sees only one rank's elements. That changes its results if it keeps state,
such as a counter or a position in a file. Each check raises `CannotSplitError`, so that the input
falls back to default sharding.
"""

import tensorflow as tf

from tfdist.data.analysis.chain import (
    graphs_of,
    has_random_ops,
    has_reproducible_draws,
    is_parallel,
    kind_of,
    operations,
    sources,
)
from tfdist.data.analysis.map_analysis import Effect, impurities
from tfdist.data.causes import Unsplit
from tfdist.data.sharding_plan import Node
from tfdist.data.split.share import CannotSplitError
from tfdist.data.table import name_of, TRANSFORMATIONS

# TensorFlow marks these ops as stateful, but each call creates fresh state.
_OWN_STATE = ("CSVDataset", "CSVDatasetV2", "DummyMemoryCache")


def check_known(chain: Node) -> None:
    """Refuses a transformation that is not in `TRANSFORMATIONS`."""
    for node in chain.walk():
        if node.kind not in TRANSFORMATIONS:
            raise CannotSplitError(Unsplit.UNKNOWN, name_of(node.kind))


def check_functions(node: Node, *, is_batched: bool) -> None:
    """Refuses a function with state, such as a counter, that would see one rank's elements."""
    for graph in graphs_of(node.dataset):
        for impurity in impurities(graph, may_draw=True):
            if impurity.effect is Effect.PYTHON:
                _check_python(node, is_batched=is_batched)
            elif impurity.effect is not Effect.DRAWS and impurity.operation not in _OWN_STATE:
                if not reads_generator(node):  # which has Python's effects only
                    raise CannotSplitError(Unsplit.STATE, f"`{name_of(node.kind)}` {impurity}")


def check_filter(node: Node) -> None:
    """Refuses a `filter` that may select by seeded or cached random numbers.

    Scripts use such filters to set validation samples aside. Each rank would draw from a different
    stream, so other samples would pass than in one process.
    """
    for upstream in sources(node.dataset):
        is_cached = kind_of(upstream) == "cache" and has_random_ops(upstream)
        if is_cached or has_reproducible_draws(upstream):
            raise CannotSplitError(Unsplit.RANDOM_FILTER)


def reads_generator(node: Node) -> bool:
    """Returns whether a transformation's function creates a dataset from a Python generator."""
    return any(op.type == "GeneratorDataset" for op in operations(node.dataset))


def _check_python(node: Node, *, is_batched: bool) -> None:
    """Refuses Python code that may keep a read position, since every rank would read the same data.

    A Python function is accepted if two conditions hold. First, its `map` has `num_parallel_calls`,
    by which the script states that the order of calls does not matter. Second, its arguments are
    not just integers: a function that gets only a step number may ignore it and read from a queue.
    A function that starts a generator needs only the second condition.
    """
    specs = tf.nest.flatten(node.inputs[0].dataset.element_spec)
    max_rank = 1 if is_batched else 0
    gets_step = all(
        spec.dtype in (tf.int32, tf.int64) and (spec.shape.rank or 0) <= max_rank for spec in specs
    )
    if reads_generator(node):  # each element starts a new generator
        if gets_step:
            raise CannotSplitError(Unsplit.GENERATOR)
    elif gets_step:
        raise CannotSplitError(Unsplit.PYTHON_READER, node.kind)
    elif not is_parallel(node.dataset):
        raise CannotSplitError(Unsplit.SEQUENTIAL_PYTHON, node.kind)
