"""Counts dataset iterators, since their number determines the order of a reshuffling dataset."""

import functools

import tensorflow as tf
from tensorflow.python.data.ops import iterator_ops

from tfdist._compat.patches import Patch, patch
from tfdist.data.analysis.chain import kind_of, sources
from tfdist.data.analysis.dataset_info import DatasetInfo, IteratorInfo
from tfdist.data.analysis.resources import graph_of, original_of
from tfdist.data.randomness.unseeded import begin_pass


@patch(
    "Each iterator reshuffles a dataset, also one that the user creates to look at a batch, and "
    "tf.data does not count them.",
    targets={"tf.data.Dataset": ["__iter__"]},
)
def count_iterators(patch: Patch) -> None:
    """Makes shuffles count the iterators that are created over them."""
    create = tf.data.Dataset.__iter__

    @functools.wraps(create)
    def create_and_count(self: tf.data.Dataset) -> tf.data.Iterator:
        shuffles = shuffles_of(self)
        before = {id(shuffle): times_shuffled(shuffle) for shuffle in shuffles}
        for shuffle in shuffles:
            DatasetInfo(shuffle).iterated = DatasetInfo(shuffle).iterated + 1
        begin_pass(self)
        iterator = create(self)
        IteratorInfo(iterator).counts_before = before
        return iterator

    patch.set(tf.data.Dataset, "__iter__", create_and_count)


def shuffles_of(dataset: tf.data.Dataset) -> list[tf.data.Dataset]:
    """Returns the user's shuffles and random sources that a pipeline draws from, the last first."""
    return [
        original for original in map(original_of, sources(dataset)) if hasattr(original, "_seed2")
    ]


def reshuffles_of(dataset: tf.data.Dataset) -> list[tf.data.Dataset]:
    """Returns the shuffles and random sources that give each iterator another order."""
    return [
        shuffle
        for shuffle in shuffles_of(dataset)
        if getattr(shuffle, "_reshuffle_each_iteration", True)
    ]


def times_shuffled(shuffle: tf.data.Dataset) -> int:
    """Returns how many iterators were created over a user's shuffle and its rebuilt versions."""
    return DatasetInfo(shuffle).iterated


def rereads_repeated_shuffle(dataset: tf.data.Dataset) -> bool:
    """Returns whether a shuffle before a `repeat` has had more than one iterator.

    The ranks' orders may then differ. Each repetition takes a seed, even one that is only
    prefetched, and ranks prefetch different amounts.
    """
    repeats = [source for source in sources(dataset) if kind_of(source) == "repeat"]
    return any(times_shuffled(shuffle) > 1 for one in repeats for shuffle in reshuffles_of(one))


def uncounted_iterator(dataset: tf.data.Dataset) -> tf.data.Iterator:
    """Returns an iterator that is not counted, to replay one that tf.data creates internally."""
    return iterator_ops.OwnedIterator(dataset)


def shuffled_inputs_of_shuffles(dataset: tf.data.Dataset) -> list[tf.data.Dataset]:
    """Returns the inputs of a pipeline's shuffles that are shuffled themselves."""
    shuffles = [source for source in sources(dataset) if hasattr(original_of(source), "_seed2")]
    return [upstream for one in shuffles for upstream in one._inputs() if shuffles_of(upstream)]


def advance_nested_shuffles(dataset: tf.data.Dataset) -> None:
    """Advances upstream shuffles as the first read from a new iterator does.

    A shuffle creates the iterator of its input only when it is read.
    """
    for upstream in shuffled_inputs_of_shuffles(dataset):
        uncounted_iterator(upstream)


def iteration_count(dataset: object) -> int:
    """Counts the iterators created over a dataset that shuffles; returns 0 for anything else."""
    if not isinstance(dataset, tf.data.Dataset):
        return 0
    return max(map(times_shuffled, shuffles_of(dataset)), default=0)


def replay_iterations(dataset: tf.data.Dataset, times: int) -> None:
    """Creates and drops iterators over a dataset until it has had `times` iterators.

    The next iterator then shuffles in the same order as it did in the original run.
    """
    for _ in range(times - iteration_count(dataset)):
        iter(dataset)


def first_unshuffled(dataset: tf.data.Dataset) -> object:
    """Reads the first element of an unshuffled copy, which leaves the dataset's order unchanged."""
    with tf.device("CPU:0"):
        return next(iter(unshuffled(dataset)))


def unshuffled(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Returns a copy without shuffles, which can be read without changing the dataset's order."""
    graph = graph_of(dataset)
    # The copy shares the dataset's caches, and could fill them in the wrong order.
    caches_order = any(
        "Cache" in type(source).__name__ and shuffles_of(source) for source in sources(dataset)
    )
    removed = ("ShuffleDataset", "CacheDataset") if caches_order else ("ShuffleDataset",)
    upstream = {node.name: node.input[0] for node in graph.node if node.op.startswith(removed)}
    for node in graph.node:
        if node.op == "RandomDatasetV2":  # it would share the seed generator
            node.op = "RandomDataset"
            del node.input[2]
            node.attr.pop("rerandomize_each_iteration", None)
        for index, name in enumerate(node.input):
            while name in upstream:
                name = upstream[name]
            node.input[index] = name
    with tf.device("CPU:0"):
        variant = tf.raw_ops.DatasetFromGraph(graph_def=graph.SerializeToString())
        return tf.data.experimental.from_variant(variant, dataset.element_spec)
