"""The attributes that tfdist attaches to datasets and their iterators."""

from collections.abc import Callable, Hashable, Mapping

import tensorflow as tf

from tfdist.attached import Field, Record
from tfdist.cluster.world import World
from tfdist.data.analysis.ramp import Ramp
from tfdist.data.tfrecords.files import Index


class DatasetInfo(Record):
    """What tfdist knows of a dataset, and the datasets that it has derived from it."""

    ramp = Field[Ramp]()
    """The variable batch size of a `rampable` dataset."""
    index = Field[Index]()
    """The files and offsets of the `records` that begin with this source."""
    reads_records = Field[bool](False)
    """Whether this is the `map` with which `records` ends."""
    original = Field[tf.data.Dataset]()
    """The user's dataset that it replaces."""
    resource = Field[tf.Tensor]()
    """The handle of its seed generator or cache; None if it has neither."""
    facts = Field[Mapping[str, object]]()
    """What ranks compare in place of its elements."""
    lookups = Field[list[int]]()
    """The fingerprints of the tables and integer arrays in which its functions look up."""
    array_checksum = Field[int]()
    """The fingerprint of this source's arrays."""
    reread = Field[Callable[[int, World], object] | None](None)
    """Reads a batch again, for other ranks than before."""
    iterated = Field[int](0)
    """How many iterators were created over this shuffle."""
    is_unordered = Field[bool]()
    """Whether it may return elements in any order."""
    races = Field[bool]()
    """Whether its order depends on timing."""
    is_serialized = Field[bool](False)
    """Whether it was rebuilt to run without threads."""
    retraced = Field[tf.data.Dataset]()
    """The same map, traced again."""
    has_changed = Field[bool]()
    """Whether this retraced map computes something else than the user's."""
    shares = Field[dict[Hashable, tf.data.Dataset]](factory=dict)
    """Its part for each rank, under `shard_input`."""
    shard_caches = Field[dict[Hashable, tf.data.Dataset]](factory=dict)
    """The caches of shards that replace this cache."""
    has_agreed_on_file = Field[bool](False)
    """Whether ranks have chosen the files of a cache, which an iterator may be reading since."""
    requested_file = Field[str]()
    """The file that the script has named for this cache."""
    redirected_file = Field[str]()
    """The file that this rank uses instead."""
    rewritten = Field[dict[Hashable, tf.data.Dataset]](factory=dict)
    """Its deterministic versions, by their cache files."""
    built = Field[dict[Hashable, tf.data.Dataset]](factory=dict)
    """Its sharded versions."""


class FunctionInfo(Record):
    """The wrapper in which a transformation holds its function."""

    as_written = Field[tf.types.experimental.ConcreteFunction]()
    """The script's function, if tf.data runs a copy with other random operations."""


class IteratorInfo(Record):
    """The state in which an iterator has found its dataset."""

    counts_before = Field[dict[int, int]]()
    """The number of earlier iterators over each shuffle, by its id."""
