"""Why a rank does more than its share of the input's work, and what the user can do about it.

Code decides by a cause, never by its words. `python -m tools.input_rules` writes the manual's list.
"""

import enum
from typing import NamedTuple


class Cause(enum.Enum):
    """An explanation, in which `{}` stands for the detail of a `Reason`, and its remedy."""

    def __init__(self, explanation: str, remedy: str) -> None:
        self.explanation = explanation
        self.remedy = remedy


class Unsharded(Cause):
    """Why, by default, every rank applies a transformation to all samples."""

    DRAWS = "its function {}", "pass num_parallel_calls, or use tfdist.data.augment"
    MODIFIES_STATE = "its function {}", "pass num_parallel_calls, or put the layer into the model"
    FUNCTION = "its function {}", ""
    COMBINES_SAMPLES = "its function {}", "map before `batch`, or put the layer into the model"
    FILTERS = "filter needs all samples", "filter before `map`"
    READS = "{} needs all samples", "map after it"
    OTHER = "{} needs all samples", ""
    CACHE_FILE = "cache writes all samples to a file", "distribute(shard_input=True)"
    CACHE_VARIES = (
        "cache keeps one pass over data that may differ between passes",
        "nothing random before `cache`; `list_files` shuffles by default",
    )
    CACHE_MOVES = (
        "a cached sample may belong to another rank in the next epoch",
        "distribute(shard_input=True)",
    )
    CACHE_IS_ELASTIC = "a cache must fit any number of ranks", ""
    LARGE_SHUFFLE = (
        "shuffle cannot be moved, as its source is large or cannot be serialized",
        "shuffle before `map`",
    )
    UNBATCHES = "unbatch needs whole batches", "map after it"
    PADS = "padded_batch needs the longest sample", "map before it, or pass static padded_shapes"
    UNEQUAL_SHAPES = "its input samples differ in shape", ""
    LARGE_INPUT = "its input is larger than what it returns", ""


class Unsplit(Cause):
    """Why an input falls back to the default, despite `shard_input`."""

    UNKNOWN = (
        "it is not known how to split `{}`",
        "Use the transformations that can be split, or decode in a `map` after this one",
    )
    UNBATCHED = "it is not batched", "End the pipeline with `batch`"
    GENERATOR = "it comes from a Python generator", "Use a `PyDataset`, or `interleave` over files"
    ONE_ELEMENT = "its source has only one element", "Use `from_tensor_slices`"
    STATE = "the function of {}", "Move the state into the model"
    PYTHON_READER = (
        "the Python function of `{}` gets only an integer, and may keep its own position",
        "If that integer decides the sample, use `tf.numpy_function(..., stateful=False)`",
    )
    SEQUENTIAL_PYTHON = (
        "the Python function of `{}` is called in order, and may keep its own position",
        "If its arguments decide the sample, pass `num_parallel_calls` or `stateful=False`",
    )
    VARYING_ORDER = (
        "elements are chosen by their position in `{}`, whose order may vary",
        "Shuffle the samples before `batch`, and after any `take`, `skip` or `zip`; or shuffle "
        "nothing, as with `list_files(..., shuffle=False)`",
    )
    MAP_BEFORE_POSITION = (
        "elements are chosen by their position after `map` and `{}`",
        "Shuffle the samples, and apply `map` after any `take`, `skip` or `zip`",
    )
    FEW_FILES = (
        "a rank's own files would not mix as well, and ranks may not get the same records from one",
        "Write more files, or move shuffles and Python code out of the function that reads them",
    )
    EQUAL_NAMES = (
        "the inputs of `{}` vary in order, and no file name or number is known to tell them apart",
        "Shuffle only after it; or give it files with distinct names, without a `map` between",
    )
    RANDOM_FILTER = (
        "`filter` may select by random numbers that are seeded or cached",
        "Filter first",
    )
    FAILING_ZIP = "an error in one input of `zip` could shift the other", "Zip before decoding"
    ENDLESS_INPUT = "`concatenate` has an endless input", "Repeat after `concatenate`"
    RAMPED_BATCHES = "what follows `rampable` needs whole batches", "Map before `rampable`"
    SHORT_BATCHES = (
        "what follows `batch` needs whole batches, and each rank's last one would be short",
        "Repeat after `batch`, and keep the remainder",
    )
    BUCKET_REMAINDERS = "each rank would drop the remainder of each bucket", "Keep the remainder"
    DROPS_REMAINDER = (
        "`drop_remainder` would drop other samples than in one process",
        "Keep the remainder in evaluations",
    )
    ENDS_EARLY = "`{}` may end it early", "Omit that argument"
    STATEFUL_MODEL = (
        "the model is stateful, and needs its batches in the order of one process",
        "Do not shuffle, and pass `shuffle=False` to `fit`",
    )
    ONE_BATCH = "it has only one batch", "Use a smaller batch size"
    NOT_INDEXED = (
        "reading a batch changes which samples its batches have",
        "Let the index decide the samples, and shuffle in `on_epoch_end`",
    )
    ENDLESS_WITH_HOOKS = (
        "it is endless, and its epoch hooks may shuffle it differently on each rank",
        "Give it a length, and omit `steps_per_epoch`",
    )
    NO_BATCH_AXIS = "its batches hold a {} without a batch axis", "Return arrays"
    CUSTOM_LOADER = "its DataLoader overrides `__iter__`", "Move that code into `collate_fn`"
    NO_SAMPLER = (
        "its DataLoader has no batch sampler of known length",
        "Use a dataset with `__getitem__` and `__len__`, and pass `batch_size`",
    )


class Reason(NamedTuple):
    """A cause as it applies to one pipeline."""

    cause: Cause
    detail: str = ""

    def __str__(self) -> str:
        return self.cause.explanation.format(self.detail)

    def with_remedy(self) -> str:
        """Appends what to write instead."""
        remedy = self.cause.remedy
        return f"{self}. Instead: {remedy[0].lower()}{remedy[1:]}" if remedy else str(self)
