"""Skips the samples that a resumed run has already trained on, under `shard_input`.

Decoding those samples only to drop them can take most of an epoch. Instead, ranks count their
samples, compute where each share continues, and drop the earlier samples before the maps run.
"""

from __future__ import annotations

from typing import NamedTuple

import tensorflow as tf

from tfdist.cluster.world import World
from tfdist.data.analysis.chain import (
    calls_python,
    has_reproducible_draws,
    has_state,
    kind_of,
    read_chain,
    sources,
)
from tfdist.data.datasets.reapply import reapply
from tfdist.data.datasets.rebuild import no_autograph, on_element, remap
from tfdist.data.datasets.sharded_map import unmapped
from tfdist.data.datasets.skipping import Skipper
from tfdist.data.randomness.iteration_count import shuffles_of, unshuffled
from tfdist.data.sharding_plan import BATCHES, plan_samples
from tfdist.data.split.share import InputLayout, Share, sizes_by_rank
from tfdist.data.split.streams import Peers
from tfdist.plans.samples import plan_skip

_PURPOSE = "count the samples before the checkpoint"
_COUNTED_AT_ONCE = 4096


class SkippableShare(NamedTuple):
    """One pass over a rank's shards, with a filter that drops samples before they are mapped.

    Attributes:
        samples: The unmapped samples, which are the input of that filter.
    """

    dataset: tf.data.Dataset
    samples: tf.data.Dataset
    skipper: Skipper


def skippable_share(share: Share, original: tf.data.Dataset, rank: int) -> SkippableShare | None:
    """Rebuilds a share with a filter for skipping; returns None if that is not safe.

    Skipping is not safe if leaving out the maps could change later samples, as with Python code,
    seeded random numbers or a cache. The result is also None if the share's elements are whole
    batches instead of shards.
    """
    is_stateful = calls_python(original) or any(map(has_reproducible_draws, sources(original)))
    is_cached = any(kind_of(source) == "cache" for source in sources(original))
    if share.layout.batch_size is None or is_stateful or is_cached:
        return None

    last = []
    node = read_chain(share.dataset, may_draw=True)
    while node.kind in ("map", "prefetch") or (node.kind in BATCHES and node.kind != "rampable"):
        last.append(node)
        (node,) = node.inputs
    if sum(one.kind in BATCHES for one in last) != 1:
        return None
    samples = unmapped(rank, plan_samples(node))
    if has_state(samples.dataset):  # the number of samples may differ between passes
        return None
    # Samples are counted with shuffles removed, so no shuffle may decide which samples a pass has.
    is_counted = int(samples.dataset.cardinality()) < 0
    if is_counted and any(map(_selects_after_shuffle, sources(samples.dataset))):
        return None

    skipper = Skipper()
    dataset = skipper.apply(samples.dataset)
    for stage in samples.stages:
        dataset = remap([stage.node], on_element(stage.apply, dataset), dataset)
    for node in reversed(last):
        dataset = reapply(node, dataset, stream=rank)
    return SkippableShare(dataset, samples.dataset, skipper)


def _selects_after_shuffle(dataset: tf.data.Dataset) -> bool:
    return kind_of(dataset) in ("shard", "skip", "take") and bool(shuffles_of(dataset))


def skip_undecoded(
    share: SkippableShare, layout: InputLayout, size: int, steps: int, world: World, peers: Peers
) -> tuple[int, int]:
    """Skips up to `steps` steps without decoding. This is a collective: every rank must call it.

    The filter drops only whole shards. Moving the bounds of later shards would change which samples
    the ranks send each other.

    Returns:
        The number of steps skipped, and how many samples of the first remaining shard belong to
        those steps. The caller must drop these samples, and skip the other steps by reading.
    """
    sizes = sizes_by_rank(size, world)
    # Count only as far as the checkpoint. A full count is needed only if some share ends before it.
    counts = peers.gather(_PURPOSE, _count(share.samples, steps * sizes[world.rank] + 1))
    if any(count <= steps * own for count, own in zip(counts, sizes, strict=True)):
        counts = peers.gather(_PURPOSE, _count(share.samples, -1))
    skip = plan_skip(
        counts,
        lambda total: sizes_by_rank(total, world),
        size,
        steps,
        num_passes=layout.num_passes if layout.repeats else 1,
        joins_passes=layout.repeats == "samples",
        drops_remainder=layout.drops_remainder,
    )
    num_taken = skip.taken[world.rank]
    num_left = num_taken % sizes[world.rank]
    share.skipper.drop(skip.num_passes * counts[world.rank] + num_taken - num_left)
    return skip.steps, num_left


def _count(samples: tf.data.Dataset, limit: int) -> int:
    """Counts the samples of a pass up to `limit` (-1 for all), without advancing any shuffle."""
    length = int(samples.take(limit).cardinality())
    if length >= 0:
        return length
    marks = unshuffled(samples).take(limit).map(no_autograph(lambda *_: True))
    return sum(map(len, marks.batch(_COUNTED_AT_ONCE)))
