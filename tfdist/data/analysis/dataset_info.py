"""The attributes that tfdist attaches to datasets and their iterators."""

from collections.abc import Callable, Hashable, Mapping

import tensorflow as tf

from tfdist.attached import Field, Record
from tfdist.cluster.world import World
from tfdist.data.analysis.ramp import Ramp
from tfdist.data.tfrecords.files import Index

Reread = Callable[[int, World], object]


class DatasetInfo(Record):
    """What tfdist knows of a dataset, and the datasets that it has derived from that dataset."""

    ramp = Field[Ramp]()
    """The variable batch size of a `rampable` dataset."""
    index = Field[Index]()
    """For the source of a `records` dataset: its files and the offsets of their records."""
    reads_records = Field[bool](False)
    """Whether this is the `map` with which `records` ends."""
    original = Field[tf.data.Dataset]()
    """For a rebuilt shuffle: the user's shuffle that it replaces."""
    resource = Field[tf.Tensor]()
    """The handle of its seed generator or cache; None if it has neither."""
    facts = Field[Mapping[str, object]]()
    """What ranks compare in place of its elements."""
    lookups = Field[list[int]]()
    """The fingerprints of the tables and integer arrays in which its functions look up."""
    array_checksum = Field[int]()
    """The fingerprint of this source's arrays."""
    reread = Field[Reread | None](None)
    """A function that reads a batch again, after the ranks of an elastic job have changed."""
    iterated = Field[int](0)
    """How many iterators were created over this shuffle."""
    is_unordered = Field[bool]()
    """Whether it may return elements in any order."""
    races = Field[bool]()
    """Whether its order depends on timing."""
    is_serialized = Field[bool](False)
    """Whether it was rebuilt to run without threads."""
    retraced = Field[tf.data.Dataset]()
    """The same `map`, traced again for any batch size."""
    has_changed = Field[bool]()
    """Whether this retraced `map` computes something different from the user's `map`."""
    shares = Field[dict[Hashable, tf.data.Dataset]](factory=dict)
    """The shares that were built of this dataset under `shard_input`."""
    shard_caches = Field[dict[Hashable, tf.data.Dataset]](factory=dict)
    """The caches that replace this cache under the policy FILE, by the suffix of their files."""
    has_agreed_on_file = Field[bool](False)
    """Whether ranks have already chosen this cache's files, which an iterator may now be using."""
    requested_file = Field[str]()
    """The file that the script has named for this cache."""
    redirected_file = Field[str]()
    """The file that this rank uses instead of the one that the cache was created with."""
    rewritten = Field[dict[Hashable, tf.data.Dataset]](factory=dict)
    """The results of `rewrite_for_ranks` for this dataset, by the cache files that they use."""
    built = Field[dict[Hashable, tf.data.Dataset]](factory=dict)
    """The sharded pipelines and caches that were built from this dataset."""


class FunctionInfo(Record):
    """What tfdist attaches to the wrapper in which a transformation holds its function."""

    as_written = Field[tf.types.experimental.ConcreteFunction]()
    """The script's function, if tf.data runs a copy with other random operations."""


class IteratorInfo(Record):
    """What tfdist attaches to an iterator: the state of its dataset when it was created."""

    counts_before = Field[dict[int, int]]()
    """The number of earlier iterators over each shuffle, by the shuffle's `id`."""
