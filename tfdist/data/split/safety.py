"""Refuses to split a pipeline whose transformations or functions are not known to be safe."""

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

# TensorFlow marks these as stateful, but each call creates its own.
_OWN_STATE = ("CSVDataset", "CSVDatasetV2", "DummyMemoryCache")


def check_known(chain: Node) -> None:
    """Refuses a transformation that the table lacks."""
    for node in chain.walk():
        if node.kind not in TRANSFORMATIONS:
            raise CannotSplitError(Unsplit.UNKNOWN, name_of(node.kind))


def check_functions(node: Node, *, is_batched: bool) -> None:
    """Refuses state, such as a counter, that would see only one rank's elements."""
    for graph in graphs_of(node.dataset):
        for impurity in impurities(graph, may_draw=True):
            if impurity.effect is Effect.PYTHON:
                _check_python(node, is_batched=is_batched)
            elif impurity.effect is not Effect.DRAWS and impurity.operation not in _OWN_STATE:
                if not reads_generator(node):  # which has Python's effects only
                    raise CannotSplitError(Unsplit.STATE, f"`{name_of(node.kind)}` {impurity}")


def check_filter(node: Node) -> None:
    """Refuses a split by random numbers, which would have other members on a rank's stream."""
    for upstream in sources(node.dataset):
        is_cached = kind_of(upstream) == "cache" and has_random_ops(upstream)
        if is_cached or has_reproducible_draws(upstream):
            raise CannotSplitError(Unsplit.RANDOM_FILTER)


def reads_generator(node: Node) -> bool:
    """Returns whether a transformation's function creates a dataset from a Python generator."""
    return any(op.type == "GeneratorDataset" for op in operations(node.dataset))


def _check_python(node: Node, *, is_batched: bool) -> None:
    """Refuses Python code that may keep a position, which all ranks would begin at the start.

    With `num_parallel_calls`, a script states that the order of the calls does not matter. That
    holds for a queue too, so the function must also get more than the number of a step.
    """
    specs = tf.nest.flatten(node.inputs[0].dataset.element_spec)
    max_rank = 1 if is_batched else 0
    gets_step = all(
        spec.dtype in (tf.int32, tf.int64) and (spec.shape.rank or 0) <= max_rank for spec in specs
    )
    if reads_generator(node):  # each element starts a new one
        if gets_step:
            raise CannotSplitError(Unsplit.GENERATOR)
    elif gets_step:
        raise CannotSplitError(Unsplit.PYTHON_READER, node.kind)
    elif not is_parallel(node.dataset):
        raise CannotSplitError(Unsplit.SEQUENTIAL_PYTHON, node.kind)
