"""The reasons why a rank does more than its share of the input's work, and their remedies.

Code must compare causes, never their text. `python -m tools.input_rules` generates the manual's
list from them.
"""

import enum
from typing import NamedTuple


class Cause(enum.Enum):
    """A reason for extra input work: its explanation and its remedy.

    In the explanation, `{}` stands for the `detail` of a `Reason`.
    """

    def __init__(self, explanation: str, remedy: str) -> None:
        self.explanation = explanation
        self.remedy = remedy


class Unsharded(Cause):
    """Why, by default, every rank applies a transformation to all samples."""

    DRAWS = "The function of `map` {}", "Pass `num_parallel_calls`, or use `tfdist.data.augment`"
    MODIFIES_STATE = (
        "The function of `map` {}",
        "Pass `num_parallel_calls`, or put the layer into the model",
    )
    DRAWS_ALIKE = (
        "The function of `map` draws random numbers, and sharding it would change them",
        "Use `tfdist.data.augment`, or put the layer into the model",
    )
    FUNCTION = "The function of `map` {}", ""
    COMBINES_SAMPLES = (
        "The function of `map` {}",
        "Map before `batch`; or, if it may combine the samples of each shard alone, as MixUp may, "
        "wrap it in `tfdist.data.per_shard`",
    )
    FIXED_SIZE = (
        "The function of `per_shard` {}",
        "Take the size from `tf.shape(x)[0]`, and not from `x.shape` or a constant",
    )
    FILTERS = "`filter` needs all samples", "Filter before `map`"
    FILTERS_RECORDS = (
        "`filter` needs all records",
        "Use `distribute(shard_input=True)` with `shuffle=True`, or write filtered files",
    )
    READS = (
        "`{}` needs all samples",
        "Map after it, or read TFRecord files with `tfdist.data.records`",
    )
    OTHER = "`{}` needs all samples", ""
    CACHE_FILE = "`cache` writes all samples to a file", "Use `distribute(shard_input=True)`"
    CACHE_VARIES = (
        "`cache` keeps one pass over data that may differ between passes",
        "Put nothing random before it; `list_files` shuffles by default",
    )
    CACHE_MOVES = (
        "A sample in `cache` may belong to another rank in the next epoch",
        "Use `distribute(shard_input=True)`",
    )
    CACHE_IS_ELASTIC = "In an elastic job, `cache` must fit any number of ranks", ""
    LARGE_SHUFFLE = (
        "`shuffle` cannot be moved, as its source is large or cannot be serialized",
        "Shuffle before `map`",
    )
    UNBATCHES = "`unbatch` needs whole batches", "Map after it"
    PADS = (
        "`padded_batch` needs the longest sample",
        "Map before it, or pass static `padded_shapes`",
    )
    UNEQUAL_SHAPES = "The samples that `map` receives differ in shape", ""
    LARGE_INPUT = "The samples that `map` receives are larger than its results", ""


class Unsent(Cause):
    """Why rank 0 cannot read Python input for all ranks, so that every rank must run it."""

    DISTRIBUTED_BY_SCRIPT = (
        "The script has distributed this dataset, so ranks may read it at different times",
        "Seed its Python code alike on all ranks, or pass the dataset itself to `fit`",
    )
    SYNC = (
        "With `sync`, ranks do not wait for each other's batches",
        "Seed the input alike on all ranks",
    )
    NO_TRANSPORT = (
        "The ranks cannot connect to each other outside of Horovod",
        "Seed the input alike on all ranks",
    )
    ELEMENTS = "Its elements are not batches of tensors", ""
    CACHED_ORDER = (
        "`cache` stores the order of a `shuffle`, so every rank must fill its own cache",
        "Shuffle after `cache`",
    )


class Unsplit(Cause):
    """Why every rank reads all of an input, although `shard_input` is set."""

    UNKNOWN = (
        "tfdist cannot split `{}`",
        "Use the transformations that can be split, or decode in a `map` after this one",
    )
    UNBATCHED = "The dataset is not batched", "End the pipeline with `batch`"
    GENERATOR = (
        "A Python generator cannot skip the samples of other ranks",
        "Use a `PyDataset`, or `interleave` over files",
    )
    ONE_ELEMENT = "The dataset's source has only one element", "Use `from_tensor_slices`"
    STATE = "The function of {}", "Move the state into the model"
    PYTHON_READER = (
        "The Python function of `{}` gets only an integer, and may keep its own position",
        "If that integer decides the sample, use `tf.numpy_function(..., stateful=False)`",
    )
    SEQUENTIAL_PYTHON = (
        "The Python function of `{}` is called in order, and may keep its own position",
        "If its arguments decide the sample, pass `num_parallel_calls` or `stateful=False`",
    )
    VARYING_ORDER = (
        "Elements are chosen by their position after `{}`, whose order may vary",
        "Shuffle the samples before `batch`, and after any `take`, `skip` or `zip`; or shuffle "
        "nothing, as with `list_files(..., shuffle=False)`",
    )
    MAP_BEFORE_POSITION = (
        "Elements are chosen by their position after `map` and `{}`",
        "Shuffle the samples, and apply `map` after any `take`, `skip` or `zip`",
    )
    FEW_FILES = (
        "There are too few files to give each rank its own, and ranks that share a file may read "
        "its records in different orders",
        "Use `tfdist.data.records`, write more files, or move shuffles and Python code out of the "
        "function that reads them",
    )
    EQUAL_NAMES = (
        "The inputs of `{}` may come in varying order, and have no distinct file names or numbers "
        "to split by",
        "Shuffle only after it; or give it files with distinct names, without a `map` between",
    )
    RANDOM_FILTER = (
        "`filter` may select by random numbers that are seeded or cached",
        "Filter first",
    )
    FAILING_ZIP = "An error in one input of `zip` could shift the other", "Zip before decoding"
    ENDLESS_INPUT = "`concatenate` has an endless input", "Repeat after `concatenate`"
    RAMPED_BATCHES = "What follows `rampable` needs whole batches", "Map before `rampable`"
    SHORT_BATCHES = (
        "What follows `batch` needs whole batches, and each rank's last one would be short",
        "Wrap a `map` that mixes samples in `tfdist.data.per_shard`; or repeat after `batch`, and "
        "keep the remainder",
    )
    BUCKET_REMAINDERS = (
        "Each rank would drop the remainder of each bucket of `bucket_by_sequence_length`",
        "Keep the remainder",
    )
    DROPS_REMAINDER = (
        "`drop_remainder` would drop other samples than in one process",
        "Keep the remainder in evaluations",
    )
    ENDS_EARLY = "`{}` may end an epoch within a pass over the data", "Omit that argument"
    STATEFUL_MODEL = (
        "The model is stateful, and needs its batches in the order of one process",
        "Do not shuffle, and pass `shuffle=False` to `fit`",
    )
    ONE_BATCH = "The `PyDataset` has only one batch", "Use a smaller batch size"
    NOT_INDEXED = (
        "Reading a batch of the `PyDataset` changes which samples its batches have",
        "Let the index decide the samples, and shuffle in `on_epoch_end`",
    )
    ENDLESS_WITH_HOOKS = (
        "The `PyDataset` is endless, and its epoch hooks may shuffle it differently on each rank",
        "Give it a length, and omit `steps_per_epoch`",
    )
    NO_BATCH_AXIS = "A batch of the `PyDataset` holds a {} without a batch axis", "Return arrays"
    CUSTOM_LOADER = "The `DataLoader` overrides `__iter__`", "Move that code into `collate_fn`"
    NO_SAMPLER = (
        "The `DataLoader` has no batch sampler of known length",
        "Use a dataset with `__getitem__` and `__len__`, and pass `batch_size`",
    )


class Reason(NamedTuple):
    """A cause, with the detail that fills in its explanation for one input."""

    cause: Cause
    detail: str = ""

    def __str__(self) -> str:
        return f"{self.cause.explanation.format(self.detail)}."

    def with_remedy(self) -> str:
        """Returns the explanation, followed by the remedy if there is one."""
        return f"{self} {self.cause.remedy}." if self.cause.remedy else str(self)
