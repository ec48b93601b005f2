"""A dataset made anew, so that a rank maps its own rows only."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import tensorflow as tf
from tensorflow.python.data.util import nest, structure

from tfdist.cluster.world import World
from tfdist.data.batches import count_samples, rank_rows, replica_rows, slice_rows, take_shard
from tfdist.data.datasets.chain import call_mapped, for_any_rows
from tfdist.data.datasets.fast_map import map_plainly, scan_plainly
from tfdist.data.datasets.rebuild import as_written, Batching, do_again, map_again
from tfdist.data.diagnosis import NUMBER_BITS
from tfdist.data.fingerprint import fingerprint_of, joined, mark_of_row, numbered, Sight
from tfdist.data.sharding_plan import BATCHES, Link, Share

_NUMBER = 2**NUMBER_BITS - 1


def _made_once(make: Callable[..., Any]) -> Callable[..., Any]:
    """What is made in the place of a user's transformation is made once: the next `fit` shuffles on, and finds what is cached."""

    def find(*arguments: Any) -> Any:
        *others, share = arguments
        memory = share.link.dataset.__dict__.setdefault("tfdist_made", {})
        key = (make.__name__, *others, *(each.place for each in share.walk()))
        if key not in memory:
            memory[key] = make(*arguments)
        return memory[key]

    return find


@dataclasses.dataclass(frozen=True)
class SharedDataset:
    """Makes what `plan_sharing` has planned into the dataset of a rank."""

    world: World
    check: str
    """What the marks depend on; see `HierarchicalStrategy`."""
    looks_at: Sight
    """What of a batch they depend on; see `fingerprint_of`."""

    @_made_once
    def read(self, origin: int, share: Share) -> tf.data.Dataset:
        """The batches of a dataset for this rank.

        They are pairs: a mark of all that was read until then, equal on all ranks that read the same, which begins with `origin`;
        and the part of this rank's replica, or a tuple with those of its replicas.
        """

        def read(before: Any, element: Any) -> Any:
            mark, parts = element
            return go_on(before, mark, parts, self.check)

        if share.place == "all rows":
            dataset = map_plainly(share.link.dataset, self._take, "take whole", self)
        else:
            dataset = self._parts(share)
        # The last bits of a mark are the number of the batch.
        return scan_plainly(dataset, tf.constant(origin << NUMBER_BITS, tf.int64), read, "read", self)

    @_made_once
    def _parts(self, share: Share) -> tf.data.Dataset:
        """Pairs: a mark of the whole batch, and a tuple with the part of each of this rank's replicas."""
        link = share.link
        if share.place == "all rows":
            return map_plainly(link.dataset, lambda batch: self._take(batch, may_be_one=True), "take", self)
        if link.kind in BATCHES:
            return self._map_own_rows(Batching(link), _unmapped(share.inputs[0]))
        inputs = [self._parts(each) for each in share.inputs]
        if link.kind == "zip":
            return map_plainly(tf.data.Dataset.zip(tuple(inputs)), lambda given: self._zip(link.dataset, given))
        if link.kind == "map":
            mapped = for_any_rows(link.dataset)
            call = as_written(lambda mark, parts: (mark, tuple(call_mapped(mapped, part) for part in parts)))
            return map_again([link], call, inputs[0])
        return do_again(link, inputs[0])

    def _take(self, batch: Any, *, may_be_one: bool = False) -> Any:
        """This rank's parts of a whole batch, and its mark; `may_be_one`: what is no batch, but one number for it, is for all."""
        is_one = may_be_one and isinstance(batch, tf.Tensor) and batch.shape.rank == 0
        world = self.world
        return self._mark(batch), tuple(batch if is_one else take_shard(batch, part, world.num_replicas) for part in world.parts)

    def _mark(self, batch: Any) -> Any:
        return tf.constant(0, tf.int64) if self.check == "off" else fingerprint_of(batch, self.looks_at)

    def _zip(self, dataset: Any, given: tuple[Any, ...]) -> Any:
        marks, parts = zip(*given, strict=True)
        return joined(list(marks)), tuple(nest.pack_sequence_as(dataset._datasets, part) for part in zip(*parts, strict=True))

    def _map_own_rows(self, batching: Batching, rows: _Unmapped) -> tf.data.Dataset:
        """Keeps this rank's rows of each batch, maps them, and puts them into parts again.

        With each row go two numbers: how many rows its batch has, by which the last one, which may be short, is divided, and the
        batch's mark.
        """
        world = self.world

        def choose(batch: Any) -> Any:
            count = count_samples(batch)
            runs = [tf.range(*replica_rows(count, part, world.num_replicas)) for part in world.parts]
            chosen = tf.concat(runs, 0)
            # Of a batch that has no row for this rank, one is mapped, and left out later: else there would be no element.
            chosen = tf.concat([chosen, tf.zeros([tf.cast(tf.size(chosen) == 0, tf.int32)], tf.int64)], 0)
            note = tf.tile(tf.stack([count, self._mark(batch)])[None], [tf.size(chosen), 1])
            return tf.nest.map_structure(lambda part: tf.gather(part, chosen), batch), note

        def own_rows(count: Any) -> Any:
            number = rank_rows(count, world.parts, world.num_replicas)
            return number + (number == 0 if isinstance(number, int) else tf.cast(number == 0, number.dtype))

        known = batching.size if batching.drops_remainder else None

        def divide(batch: Any) -> Any:
            rows, notes = batch
            count = notes[0, 0] if known is None else known
            parts, start = [], 0
            for part in world.parts:
                first, end = replica_rows(count, part, world.num_replicas)
                parts.append(slice_rows(rows, start, start + end - first))
                start = start + end - first
            return notes[0, 1], tuple(parts)

        whole = batching.unmapped(rows.dataset)
        own = map_plainly(whole, choose, "choose", self).unbatch()
        finish = as_written(lambda row, note: (rows.finish(row), note))
        mapped = map_again(rows.maps, finish, own)
        return map_plainly(batching.mapped(mapped, own_rows), divide, "divide", known, world)


def go_on(before: Any, mark: Any, parts: tuple[Any, ...], check: str) -> Any:
    """A step of `scan`, from marks of batches to marks of all that was read until then."""
    number = tf.bitwise.bitwise_and(before, _NUMBER) + 1
    mark = numbered(joined([before, mark]), number)
    mark = tf.zeros_like(mark) if check == "off" else mark
    shown = tf.where(number == 1, mark, 0) if check == "first" else mark
    return mark, (shown, parts if len(parts) > 1 else parts[0])


class _Unmapped(NamedTuple):
    """Rows before what `map` does to them."""

    dataset: Any
    finish: Callable[[Any], Any]
    """What it does."""
    maps: list[Link]


@_made_once
def _unmapped(share: Share) -> _Unmapped:
    link = share.link
    if share.place == "all rows":
        return _Unmapped(link.dataset, lambda row: row, [])
    inputs = [_unmapped(each) for each in share.inputs]
    maps = [each for below in inputs for each in below.maps]
    if link.kind == "zip":
        zipped = tf.data.Dataset.zip(tuple(below.dataset for below in inputs))

        def finish(row: Any) -> Any:
            return nest.pack_sequence_as(link.dataset._datasets, [i.finish(r) for i, r in zip(inputs, row, strict=True)])

        return _Unmapped(zipped, finish, maps)
    (below,) = inputs
    if link.kind == "map":
        return _Unmapped(below.dataset, lambda row: call_mapped(link.dataset, below.finish(row)), [*maps, link])
    if link.kind == "cache":
        # The order is kept too: what is shuffled before a cache is shuffled once.
        return _Unmapped(below.dataset.cache(), _remembered(below.finish, link.dataset), maps)
    return _Unmapped(do_again(link, below.dataset), below.finish, maps)


def _remembered(function: Callable[[Any], Any], dataset: Any) -> Callable[[Any], Any]:
    """A function of a row that is called once for each row.

    It stands in the place of the user's `cache`, and remembers for as long as that dataset lives. In the next epoch a row may be
    another rank's, so a rank's memory grows until it has met all rows.
    """
    spec = dataset.element_spec
    dtypes = [each.dtype for each in structure.get_flat_tensor_specs(spec)]
    if not hasattr(dataset, "tfdist_memory"):
        with tf.init_scope(), tf.device("CPU:0"):
            dataset.tfdist_memory = tf.lookup.experimental.MutableHashTable(tf.int64, tf.string, [""] * len(dtypes))
    memory = dataset.tfdist_memory

    def call_once(row: Any) -> Any:
        key = mark_of_row(row)
        known = memory.lookup(key)

        def call() -> Any:
            texts = tf.stack([tf.io.serialize_tensor(tensor) for tensor in structure.to_tensor_list(spec, function(row))])
            with tf.control_dependencies([memory.insert(key, texts)]):
                return tf.identity(texts)

        texts = tf.cond(known[0] == "", call, lambda: known)
        tensors = [tf.io.parse_tensor(texts[number], dtype) for number, dtype in enumerate(dtypes)]
        return structure.from_compatible_tensor_list(spec, tensors)

    return call_once
