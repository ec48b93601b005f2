"""Finds transformations whose order depends on timing, and runs them without threads.

One process may read such a pipeline in any order, but ranks must agree on the order. There are two
kinds of race:

```
two branches repeat one shuffle   the branch that ends its pass first gets the next seed
`filter` after a parallel `map`   the element mapped first gets the next random number to filter by
```
"""

import itertools

import tensorflow as tf
from tensorflow.python.data.util import structure

from tfdist.data.analysis.chain import graphs_of, is_parallel, kind_of, operations, sources
from tfdist.data.datasets.fast_map import wrap_variant
from tfdist.data.datasets.rebuild import on_element
from tfdist.data.randomness.random_maps import has_draws, is_draw
from tfdist.data.table import TRANSFORMATIONS
from tfdist.graph.traversal import called_graphs


def depends_on_timing(dataset: tf.data.Dataset) -> bool:
    """Returns whether the elements of a transformation depend on how its threads are scheduled."""
    inputs = dataset._inputs()
    if len(inputs) > 1:
        # The inputs of `concatenate` run one after the other, and those of `zip` in step.
        is_uneven = kind_of(dataset) == "directed_interleave" or (
            kind_of(dataset) == "zip" and any(map(_selects, sources(dataset)))
        )
        return is_uneven and any(
            _drawn_while_reading(one).intersection(sources(other))
            for one, other in itertools.permutations(inputs, 2)
        )
    if is_parallel(dataset) and any(op.type == "FilterDataset" for op in operations(dataset)):
        return any(map(has_draws, graphs_of(dataset)))
    if not _selects(dataset) or not graphs_of(dataset):
        return False
    return any(_racing_results(graphs_of(dataset)[0], _racing_components(inputs[0]), draws=False))


def without_threads(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Returns the same pipeline without parallel calls or prefetching."""

    def keep(element: object) -> object:
        # TensorFlow's rewrite removes threads only if they could reorder a side effect, so add one.
        with tf.control_dependencies([tf.timestamp()]):
            tensors = structure.to_tensor_list(dataset.element_spec, element)
            tensors = list(map(tf.identity, tensors))
        return structure.from_compatible_tensor_list(dataset.element_spec, tensors)

    marked = dataset.map(on_element(keep, dataset))
    variant = tf.raw_ops.OptimizeDataset(
        input_dataset=marked._variant_tensor,
        optimizations=["make_deterministic"],
        **marked._flat_structure,
    )
    options = dataset.options()
    own = tf.data.Options()
    own.experimental_optimization.map_parallelization = False  # it would add threads again
    return wrap_variant(variant, dataset.element_spec, dataset).with_options(options.merge(own))


def _selects(dataset: tf.data.Dataset) -> bool:
    transformation = TRANSFORMATIONS.get(kind_of(dataset))
    return transformation is not None and transformation.selects


def _drawn_while_reading(branch: tf.data.Dataset) -> set[tf.data.Dataset]:
    """Returns the transformations of a branch whose random state advances while it is read.

    These are filters that draw random numbers, and some shuffles. A shuffle takes a seed when its
    iterator is created. That normally happens at the start, in a fixed order, but a later `repeat`
    or shuffle creates the iterator during reading.
    """
    chain = sources(branch)
    lazy = [source for source in chain if kind_of(source) in ("repeat", "shuffle")]
    shuffles = {
        upstream
        for source in lazy
        for upstream in sources(source)[1:]
        if getattr(upstream, "_reshuffle_each_iteration", False)
    }
    filters = filter(_selects, chain)
    return shuffles | {source for source in filters if any(map(has_draws, graphs_of(source)))}


def _racing_components(dataset: tf.data.Dataset) -> list[bool]:
    """Returns for each tensor of an element whether it depends on numbers drawn in parallel."""
    count = len(dataset._flat_types)
    racing = [flag for upstream in dataset._inputs() for flag in _racing_components(upstream)]
    graphs = graphs_of(dataset)
    if kind_of(dataset) == "map" and graphs:
        return _racing_results(graphs[0], racing, draws=is_parallel(dataset))
    if is_parallel(dataset) and any(map(has_draws, graphs)):
        return [True] * count
    moves_values = len(racing) == count and (not graphs or kind_of(dataset) == "filter")
    return racing if moves_values else [any(racing)] * count


def _racing_results(graph: tf.Graph, arguments: list[bool], *, draws: bool) -> list[bool]:
    """Returns for each result of a function whether it depends on numbers drawn in parallel.

    `arguments` says the same of each argument. With `draws`, the function itself runs in parallel,
    so the numbers that it draws count too.
    """
    racing = {tensor.op for tensor, flag in zip(graph.inputs, arguments, strict=False) if flag}
    for op in graph.get_operations():
        is_random = is_draw(op) or any(map(has_draws, filter(None, called_graphs(op))))
        # Keras's layers draw by reading a variable; `is_draw` sees only its later assignment.
        is_random = is_random or (op.type == "ReadVariableOp" and has_draws(graph))
        if (draws and is_random) or any(tensor.op in racing for tensor in op.inputs):
            racing.add(op)
    return [tensor.op in racing for tensor in graph.outputs]
