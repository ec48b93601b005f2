"""This rank's part of each global batch."""

from __future__ import annotations

import dataclasses
import functools
import json
import zlib
from typing import Any, Literal

import tensorflow as tf

from tfdist.cluster.world import World
from tfdist.data.batches import Padding, take_shard
from tfdist.data.datasets.chain import facts_of, has_state, read_chain, without_read_ahead
from tfdist.data.datasets.fast_map import map_plainly
from tfdist.data.datasets.iteration_count import first_unshuffled
from tfdist.data.datasets.iterator import Elements
from tfdist.data.datasets.rebuild import Batching
from tfdist.data.datasets.sharded_map import SharedDataset
from tfdist.data.fingerprint import has_labels, Sight
from tfdist.data.sharding_plan import BATCHES, explain_sharing, Link, plan_sharing, Share

InputCheck = Literal["auto", "every", "first", "off"]
"""What ranks compare of the data that they read; see `HierarchicalStrategy`."""

_POLICY = tf.data.experimental.AutoShardPolicy
_READ_AHEAD_STEPS = 2


@dataclasses.dataclass(eq=False)
class GlobalInput:
    """What the replicas of a rank read of a dataset.

    Each rank reads the rows of the whole dataset and keeps its own, so all must read the same rows in the same order, and all see
    each batch and its end. What is costly, to decode and change the rows, each rank does for its own only, as far as it can:
    see `plan_sharing`.

    ```
    2 ranks with 2 replicas each, a batch of 8 rows
    rank 0   0-1  2-3
    rank 1             4-5  6-7
    ```
    """

    whole: tf.data.Dataset
    """The user's, in global batches."""
    world: World
    reads_ahead: bool = True
    """Whether more may be read than is asked for. Of a generator that is lost with the iterator, and ranks differ in how much."""
    shares: bool = True
    """Whether each rank maps its own rows only."""
    check: InputCheck = "auto"
    """What the marks depend on."""
    is_whole: bool = False
    """Whether batches are not divided here, but in the step, since the ranks may change."""

    def __post_init__(self) -> None:
        if not self.reads_ahead:
            self.whole = without_read_ahead(self.whole)

    @property
    def elements(self) -> Elements:
        """What `dataset` has for each step."""
        if self.is_whole:
            return "whole batches"
        return "marked parts" if self.world.size > 1 else "parts"

    def skip(self, steps: int) -> GlobalInput:
        """The same without its first steps."""
        return dataclasses.replace(self, whole=self.whole.skip(steps))

    @property
    def num_batches(self) -> Any:
        """How many there are, as `tf.data` says it."""
        return self.whole.cardinality()

    @functools.cached_property
    def sharing(self) -> Share:
        """What is done for all rows, and what for this rank's own."""
        return plan_sharing(read_chain(self.whole)) if self.shares else Share(Link("as written", dataset=self.whole), "all rows")

    @property
    def padding(self) -> Padding:
        """How batches are padded to the longest row, where each rank has padded its own."""
        if self.elements != "marked parts":
            return ()
        shared = [share.link for share in self.sharing.walk() if share.link.kind in BATCHES and share.place == "own rows"]
        return next((Batching(link).padding for link in shared if Batching(link).padding), ())

    @functools.cached_property
    def dataset(self) -> tf.data.Dataset:
        """The parts of this rank's replicas, one element for each batch.

        Tuples of one part for each replica, or the part itself if there is one; without rows where a batch has fewer than there are
        replicas.
        """
        if self.is_whole:
            return in_order(self.whole)
        if self.world.num_replicas == 1:
            return self.whole
        if self.world.size == 1:
            parts, count = self.world.parts, self.world.num_replicas
            return map_plainly(self.whole, lambda batch: tuple(take_shard(batch, p, count) for p in parts), "parts", self.world)
        marked = SharedDataset(self.world, self.check, self._looks_at).read(self._origin, self.sharing)
        marked = in_order(marked.with_options(self.whole.options()))
        return marked.prefetch(_READ_AHEAD_STEPS) if self.reads_ahead else marked

    @property
    def _looks_at(self) -> Sight:
        """Functions with a state may give other rows on each rank, each of which keeps its own: then only labels are compared."""
        if self.check == "every":
            return "all"
        return "labels" if any(has_state(share.link.dataset) for share in self.sharing.read_by_all()) else "start"

    @property
    def may_differ(self) -> bool:
        """Whether Python code may give other rows on each rank, of which nothing is compared."""
        is_seen = self.check == "off" or self._looks_at != "labels" or has_labels(self.whole.element_spec)
        return not is_seen and bool(facts_of(self.whole)["Python"])

    @property
    def _origin(self) -> int:
        """What marks begin with: where they depend on labels only, also on what the dataset was made of."""
        if self._looks_at != "labels":
            return 0
        facts = {name: fact for name, fact in facts_of(self.whole).items() if name != "cores"}  # it may make no difference
        return zlib.crc32(json.dumps(facts).encode())

    def batch_like(self, *, may_read: bool) -> Any:
        """What a replica's batch looks like: things with a shape, in which the rows may be unknown, and a dtype.

        Where the dataset does not know the shapes, a batch is read if that may be.
        """
        parts = self.dataset.element_spec[1] if self.elements == "marked parts" else self.dataset.element_spec
        spec = parts[0] if self.world.num_local > 1 and not self.is_whole else parts
        if not may_read or all(_is_known(each) for each in tf.nest.flatten(spec)):
            return tf.nest.map_structure(lambda each: each if hasattr(each, "shape") else None, spec)
        return first_unshuffled(without_read_ahead(self.whole))


def explain_dataset(dataset: tf.data.Dataset, world: World) -> str:
    """What each rank does of a dataset, by its options' policy; see `explain_sharing`."""
    if not isinstance(dataset, tf.data.Dataset):
        raise TypeError(
            "`explain_input` explains a tf.data.Dataset, before it is distributed. Of arrays, each rank takes its rows of each "
            f"batch; a PyDataset is read in part if it offers `rows` and `num_rows`. Received: {type(dataset).__name__}."
        )
    policy = dataset.options().experimental_distribute.auto_shard_policy
    if policy in (_POLICY.FILE, _POLICY.OFF):
        return f"By the policy {policy.name}, each rank reads data of its own, and does all that is written for it."
    return explain_sharing(GlobalInput(dataset, world, shares=policy != _POLICY.DATA).sharing, world.size)


def in_order(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """The same dataset, which is read in order though its options say that it need not be."""
    options = tf.data.Options()
    if dataset.options().deterministic is False:
        options.deterministic = True
    return dataset.with_options(options)


def _is_known(spec: Any) -> bool:
    return not isinstance(spec, tf.TensorSpec) or (spec.shape.rank is not None and spec.shape[1:].is_fully_defined())
