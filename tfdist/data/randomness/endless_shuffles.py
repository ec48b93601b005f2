"""Keeps ranks in the same order when an endless `shuffle().repeat()` is part of a finite dataset.

Each repetition takes a seed from the shuffle's generator, even a repetition that is only
prefetched. Ranks prefetch different amounts before a pass ends, so they would start the next pass
with different seeds. The rebuilt pipeline has a new generator for each pass, so prefetching no
longer affects later passes.

```
as written   zip(rare.shuffle(n).repeat().prefetch(), common)
rebuilt      zip(seed of the pass -> flat_map(rare.shuffle(n, seed).repeat()) -> prefetch, common)
```
"""

import tensorflow as tf

from tfdist.data.analysis.chain import kind_of, read_chain, sources
from tfdist.data.analysis.resources import original_of
from tfdist.data.datasets.reapply import can_reapply, reapply
from tfdist.data.datasets.rebuild import no_autograph, shuffle_with
from tfdist.data.sharding_plan import Node

_READ_AHEAD = ("map", "parallel_interleave", "prefetch")  # tf.data may parallelize any map
_PRACTICALLY_ENDLESS = 2**62  # the range of `enumerate`


def overread_repeats(
    dataset: tf.data.Dataset, *, is_bounded: bool = False, is_read_ahead: bool = False
) -> set[tf.data.Dataset]:
    """Returns the endless repeats of a shuffle whose number of repetitions depends on timing.

    Such a repeat is read ahead, and then cut off by a later `take`, `take_while` or `zip`.
    """
    kind = kind_of(dataset)
    found = set()
    if _is_endless(dataset):
        if is_bounded and is_read_ahead and _reshuffles(dataset):
            found.add(dataset)
        is_bounded = False
    elif kind == "take_while" or (kind == "take" and int(dataset._count) >= 0):
        is_bounded, is_read_ahead = True, False
    elif kind == "zip" and any(map(_ends, dataset._inputs())):
        # It reads an element of one input before it finds that another has ended.
        is_bounded = is_read_ahead = True
    is_read_ahead = is_read_ahead or kind in _READ_AHEAD
    for upstream in dataset._inputs():
        found |= overread_repeats(upstream, is_bounded=is_bounded, is_read_ahead=is_read_ahead)
    return found


def with_seeds_by_pass(repeat: tf.data.Dataset) -> tf.data.Dataset:
    """Rebuilds a repeat from `overread_repeats`, with new seed generators in each pass.

    The repeat is returned unchanged if one of its shuffles, or a transformation between that
    shuffle and the repeat, cannot be reapplied.
    """
    chain = read_chain(repeat)
    shuffled = [node for node in chain.walk() if _reshuffles(node.dataset)]
    if not all(map(can_reapply, shuffled)):
        return repeat
    shuffle = next(original_of(node.dataset) for node in shuffled if node.kind == "shuffle")
    seed = int(shuffle._seed2)
    # The first pass keeps the seeds of one process.
    first = tf.data.Dataset.random(seed, rerandomize_each_iteration=True).take(1)
    (origin,) = first
    draws = tf.data.Dataset.random(seed, rerandomize_each_iteration=True).take(1)
    rebuilt = draws.flat_map(no_autograph(lambda draw: _with_offset(chain, draw - int(origin))))
    return rebuilt.apply(tf.data.experimental.assert_cardinality(repeat.cardinality()))


def _with_offset(node: Node, offset: tf.Tensor) -> tf.data.Dataset:
    if not _reshuffles(node.dataset):
        return node.dataset
    inputs = [_with_offset(upstream, offset) for upstream in node.inputs]
    if node.kind != "shuffle":
        return reapply(node, *inputs)
    original = original_of(node.dataset)
    return shuffle_with(original, inputs[0], tf.raw_ops.DummySeedGenerator(), offset)


def _reshuffles(dataset: tf.data.Dataset) -> bool:
    """Returns whether each new iterator reshuffles. A shuffle before a `cache` does not count."""
    if getattr(original_of(dataset), "_reshuffle_each_iteration", False):
        return True
    return kind_of(dataset) != "cache" and any(map(_reshuffles, dataset._inputs()))


def _is_endless(dataset: tf.data.Dataset) -> bool:
    return kind_of(dataset) == "repeat" and int(dataset._count) < 0


def _ends(dataset: tf.data.Dataset) -> bool:
    length = int(dataset.cardinality())
    if length == tf.data.UNKNOWN_CARDINALITY:
        return not any(map(_is_endless, sources(dataset)))
    return 0 <= length < _PRACTICALLY_ENDLESS
