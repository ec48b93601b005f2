"""The transformations of tf.data that tfdist knows, and how each is sharded and split.

`Shard` applies by default, where all ranks iterate the same global batches. `Split` applies under
`shard_input`, where each rank reads only its share of the data. A transformation that is not in the
table runs on all samples, and keeps its pipeline from being split.

`tfdist.data.datasets.reapply` rebuilds the transformations. This module does not import TensorFlow.
"""

import enum
from typing import NamedTuple


class Shard(enum.Enum):
    """How default sharding, in which all ranks read the same batches, treats a transformation."""

    MAP = "It runs on a rank's own samples, if its function allows that"
    BATCH = "It makes a rank's shards"
    CACHE = "It holds a rank's own samples, if they are the same in every pass"
    ZIP = "Each of its inputs is sharded"
    FIXED_ORDER = "It does not look into elements, and gives each the same position in every pass"
    ORDER = "It does not look into elements, but may move them"
    FILTER = "The contents of all samples decide the positions"
    READER = "The contents of all files decide the positions"
    ALL = "It needs all samples"


class Split(enum.Enum):
    """How `shard_input` gives a rank its share of a transformation's output.

    The values are the descriptions that the manual shows.
    """

    SOURCE = "A rank takes some of its elements"
    ONE_TO_ONE = "Runs on the share"
    ANY_SHARE = "Runs on the share if the samples are shuffled"
    READER = "Splits its files or their records if the samples are shuffled"
    BY_POSITION = "Selects the same samples as in one process"
    BATCH = "Makes a rank's shards, or some whole batches"
    JOIN = "Splits each of its inputs"
    AFTER = "Every rank runs it, and takes some of its elements if their order is fixed"


class Transformation(NamedTuple):
    """A row of the table.

    Attributes:
        name: What users write, if that is not the row's key.
        selects: Whether the result of its first function decides which elements it yields or
            groups, as the predicate of `filter` does.
    """

    shard: Shard
    split: Split
    name: str = ""
    selects: bool = False


TRANSFORMATIONS = {
    "tensor_slice": Transformation(Shard.ALL, Split.SOURCE, "from_tensor_slices"),
    "sparse_tensor_slice": Transformation(Shard.ALL, Split.SOURCE, "from_tensor_slices"),
    "range": Transformation(Shard.ALL, Split.SOURCE),
    "csv": Transformation(Shard.ALL, Split.SOURCE, "CsvDataset"),
    "random": Transformation(Shard.ALL, Split.SOURCE),
    "tensor": Transformation(Shard.ALL, Split.SOURCE, "from_tensors"),
    "permutation": Transformation(Shard.ALL, Split.SOURCE, "records"),
    "map": Transformation(Shard.MAP, Split.ONE_TO_ONE),
    "cache": Transformation(Shard.CACHE, Split.ONE_TO_ONE),
    "prefetch": Transformation(Shard.FIXED_ORDER, Split.ONE_TO_ONE),
    "options": Transformation(Shard.FIXED_ORDER, Split.ONE_TO_ONE, "with_options"),
    "assert_cardinality": Transformation(Shard.FIXED_ORDER, Split.ONE_TO_ONE),
    "shuffle": Transformation(Shard.ORDER, Split.ANY_SHARE),
    "filter": Transformation(Shard.FILTER, Split.ANY_SHARE, selects=True),
    "ignore_errors": Transformation(Shard.ALL, Split.ANY_SHARE),
    "repeat": Transformation(Shard.ORDER, Split.ANY_SHARE),
    "flat_map": Transformation(Shard.READER, Split.READER),
    "interleave": Transformation(Shard.READER, Split.READER),
    "parallel_interleave": Transformation(Shard.READER, Split.READER, "interleave"),
    # It keeps the order only where it undoes `batch`.
    "unbatch": Transformation(Shard.ORDER, Split.READER),
    # These three wrap a `flat_map` or an `interleave`.
    "tfrecord": Transformation(Shard.ALL, Split.READER, "TFRecordDataset"),
    "text_line": Transformation(Shard.ALL, Split.READER, "TextLineDataset"),
    "fixed_length_record": Transformation(Shard.ALL, Split.READER, "FixedLengthRecordDataset"),
    "take": Transformation(Shard.FIXED_ORDER, Split.BY_POSITION),
    "skip": Transformation(Shard.FIXED_ORDER, Split.BY_POSITION),
    "batch": Transformation(Shard.BATCH, Split.BATCH),
    "padded_batch": Transformation(Shard.BATCH, Split.BATCH),
    "ragged_batch": Transformation(Shard.BATCH, Split.BATCH),
    "rampable": Transformation(Shard.BATCH, Split.BATCH),
    "zip": Transformation(Shard.ZIP, Split.JOIN),
    "concatenate": Transformation(Shard.ALL, Split.JOIN),
    # TensorFlow puts this one before each `unbatch`.
    "restructured": Transformation(Shard.ALL, Split.ONE_TO_ONE, "unbatch"),
    "group_by_window": Transformation(Shard.ALL, Split.AFTER, selects=True),
    "take_while": Transformation(Shard.ALL, Split.AFTER, selects=True),
    "shard": Transformation(Shard.FIXED_ORDER, Split.AFTER),
    "rebatch": Transformation(Shard.ALL, Split.AFTER),
    "window": Transformation(Shard.ALL, Split.AFTER),
    "scan": Transformation(Shard.ALL, Split.AFTER),
    "unique": Transformation(Shard.ALL, Split.AFTER),
    "directed_interleave": Transformation(Shard.ALL, Split.AFTER, "sample_from_datasets"),
}
# `enumerate` is a `zip` with a range that TensorFlow has wrapped.
_OTHER_NAMES = {"variant": "enumerate or from_variant"}


def shard_of(kind: str) -> Shard:
    """Returns how a transformation is sharded by default."""
    return TRANSFORMATIONS[kind].shard if kind in TRANSFORMATIONS else Shard.ALL


def name_of(kind: str) -> str:
    """Returns a transformation's name as users write it."""
    row = TRANSFORMATIONS.get(kind)
    return (row and row.name) or _OTHER_NAMES.get(kind, kind)
