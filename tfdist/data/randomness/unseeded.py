"""Lets unseeded dataset functions draw new numbers in each pass, and the same ones on all ranks.

The strategy sets a global seed, so that ranks shuffle alike. TensorFlow would derive the seeds of a
function's operations from that seed, and every epoch would repeat the augmentations of the first.
So functions are traced as if there were no global seed. tf.data then runs a copy of each function,
whose random operations are seeded by a key for each pass (see `stateless_draws`):

```
key of a pass = hash(the seed of this `fit`, the function's number, its passes so far)
```

Ranks compute the same keys without communicating, since they count only the passes that all of them
make.
"""

import collections
import contextlib
import contextvars
import dataclasses
import functools
import hashlib
import itertools
import re
from collections.abc import Iterator

import tensorflow as tf
from google.protobuf.message import DecodeError
from tensorflow.core.framework.function_pb2 import FunctionDef
from tensorflow.core.framework.node_def_pb2 import NodeDef
from tensorflow.python.data.ops.structured_function import StructuredFunctionWrapper
from tensorflow.python.data.util import random_seed as dataset_seeds
from tensorflow.python.data.util import structure
from tensorflow.python.eager import context
from tensorflow.python.framework.random_seed import DEFAULT_GRAPH_SEED

from tfdist._compat.patches import Patch, patch
from tfdist.attached import Field, Record
from tfdist.data.analysis.chain import held_tensors, holds_datasets, sources
from tfdist.data.analysis.dataset_info import FunctionInfo
from tfdist.data.analysis.resources import graph_of
from tfdist.data.randomness.function_copies import call_copy
from tfdist.data.randomness.random_maps import has_unseeded_draws, StreamInfo
from tfdist.data.randomness.stateless_draws import (
    lacks_stateless_form,
    read_key,
    stateless_form,
    write_key,
)
from tfdist.state.seeds import get_input_seed, set_input_seed

_is_tracing = contextvars.ContextVar("tfdist_traces_dataset_function", default=False)
_is_distributed = contextvars.ContextVar("tfdist_iterates_on_all_ranks", default=False)
_num_slots = [0]
_unshared_slots: set[int] = set()  # of functions with an operation that has no stateless form
_COPY_NAME = "tfdist_keys_of_slot_"


@dataclasses.dataclass
class _Numbering:
    """The counters that number the functions; each `fit` starts new ones.

    Distributed passes use the numbers 0, 1, 2 and so on. The script's own loops use negative
    numbers.
    """

    distributed: Iterator[int] = dataclasses.field(default_factory=itertools.count)
    own: Iterator[int] = dataclasses.field(default_factory=lambda: itertools.count(-1, -1))


_numberings = [_Numbering()]  # process-wide, as TensorFlow's global seed is


@dataclasses.dataclass
class _Counter:
    """A function's number in a `numbering`, and how many passes it has had under that numbering."""

    numbering: _Numbering | None = None
    number: int = 0
    count: int = 0

    def update(self, *, is_distributed: bool) -> None:
        (current,) = _numberings
        if self.numbering is not current:
            self.numbering = current
            self.number = next(current.distributed if is_distributed else current.own)
            self.count = 0


@dataclasses.dataclass(eq=False)
class _Passes:
    """Counts the passes over one function, to give each pass a key.

    All ranks make the same distributed passes, but a script's own loops may run on some ranks only.
    So the two kinds are counted separately.
    """

    slot: int = -1  # in the table of keys
    distributed: _Counter = dataclasses.field(default_factory=_Counter)
    own: _Counter = dataclasses.field(default_factory=_Counter)

    def next_key(self) -> int:
        is_distributed = _is_distributed.get()
        counter = self.distributed if is_distributed else self.own
        counter.update(is_distributed=is_distributed)
        counter.count += 1
        return _hash(get_input_seed(), counter.number, counter.count)


class _DrawInfo(Record):
    """What tfdist attaches to an unseeded function's wrapper, or to a dataset of datasets."""

    passes = Field[_Passes]()
    hidden_slots = Field[list[int]]()


def renew_input_seed() -> None:
    """Derives the input seed of a new `fit` from the previous seed, and resets the pass counts."""
    set_input_seed(_hash(get_input_seed()))
    _numberings[:] = [_Numbering()]


def number_in_order(dataset: tf.data.Dataset) -> None:
    """Numbers a dataset's unseeded functions as it is distributed, so that all ranks agree."""
    for passes in _passes_of(dataset):
        passes.distributed.update(is_distributed=True)


@contextlib.contextmanager
def distributed_passes() -> Iterator[None]:
    """Declares that the iterators created in this block are created on every rank."""
    token = _is_distributed.set(True)
    try:
        yield
    finally:
        _is_distributed.reset(token)


def begin_pass(dataset: tf.data.Dataset) -> None:
    """Gives new keys to the functions of a pipeline; called before an iterator is created."""
    for holder in filter(holds_datasets, sources(dataset)):
        if not _DrawInfo.passes.is_set(holder):
            _DrawInfo(holder).passes = _Passes()
        key = _DrawInfo(holder).passes.next_key()
        slots = _hidden_slots(holder)
        # Slots differ between ranks if one has traced more functions, but their order does not.
        with tf.init_scope():
            write_key(slots, [_hash(key, position) for position in range(len(slots))])
    for passes in _passes_of(dataset):
        with tf.init_scope():
            write_key(passes.slot, passes.next_key())
        if not tf.executing_eagerly():  # each call of the `tf.function` is another pass
            write_key(passes.slot, read_key(passes.slot) + 1)


def draws_by_pass(dataset: tf.data.Dataset) -> bool:
    """Returns whether a dataset's last transformation draws other random numbers in each pass.

    That is the case if one of its functions is seeded by the key of the pass.
    """
    return any(map(_DrawInfo.passes.is_set, dataset._functions()))


def shared_draws(dataset: tf.data.Dataset) -> set[tf.data.Dataset]:
    """Returns the transformations with unseeded functions that occur in several branches.

    An example is `views` in `zip((views, views))`. tf.data runs each branch with separate kernels,
    which would draw the same numbers from the same key.
    """
    counts = collections.Counter(filter(draws_by_pass, sources(dataset)))
    return {source for source, count in counts.items() if count > 1}


def has_unshared_draws(dataset: tf.data.Dataset) -> bool:
    """Returns whether a pipeline has a random operation that ranks cannot seed alike.

    That is an unseeded operation without a stateless form, such as a candidate sampler.
    """
    if not _unshared_slots:
        return False
    slots = [passes.slot for passes in _passes_of(dataset)]
    for holder in filter(holds_datasets, sources(dataset)):
        slots += _hidden_slots(holder)
    return not _unshared_slots.isdisjoint(slots)


def ignores_global_seed() -> bool:
    """Returns whether a dataset function is being traced under a global seed that tfdist set."""
    return _is_tracing.get() and context.global_seed() == DEFAULT_GRAPH_SEED


@patch(
    "The seed that ranks share would make unseeded dataset functions repeat their numbers in each "
    "epoch.",
    targets={
        "tensorflow.python.data.ops.structured_function.StructuredFunctionWrapper": ["__init__"],
        "tensorflow.python.data.util.random_seed": ["get_seed"],
    },
)
def patch_dataset_functions(patch: Patch) -> None:
    """Makes tf.data run unseeded functions with the keys of their passes."""
    trace = StructuredFunctionWrapper.__init__
    get_seed = dataset_seeds.get_seed

    @functools.wraps(trace)
    def trace_and_copy(self: StructuredFunctionWrapper, *args: object, **kwargs: object) -> None:
        token = _is_tracing.set(True)
        try:
            trace(self, *args, **kwargs)
        finally:
            _is_tracing.reset(token)
        graph = getattr(self.function, "graph", None)
        is_nested = _is_tracing.get()  # it is copied with the function that has created it
        if graph is None or is_nested or StreamInfo(graph).has_rank_streams:
            return
        if context.global_seed() == DEFAULT_GRAPH_SEED and has_unseeded_draws(graph):
            _use_stateless_copy(self)

    def get_dataset_seed(seed: int | tf.Tensor | None) -> tuple[tf.Tensor, tf.Tensor]:
        if seed is not None or not ignores_global_seed() or tf.executing_eagerly():
            return get_seed(seed)
        # A shuffle within `flat_map` needs another order in each call, so draw its seed.
        drawn = tf.random.uniform([], 1, tf.int64.max, tf.int64)
        return tf.constant(DEFAULT_GRAPH_SEED, tf.int64), drawn

    # AutoGraph leaves it alone. `do_not_convert` would also turn it off for the user's function.
    trace_and_copy.autograph_info__ = None  # type: ignore[attr-defined]
    patch.set(StructuredFunctionWrapper, "__init__", trace_and_copy)
    patch.set(dataset_seeds, "get_seed", get_dataset_seed)


def _use_stateless_copy(wrapper: StructuredFunctionWrapper) -> None:
    function = wrapper.function
    passes = _Passes(_num_slots[0])
    _num_slots[0] += 1
    numbers = itertools.count()

    def edit(node: NodeDef) -> FunctionDef | None:
        if lacks_stateless_form(node):
            _unshared_slots.add(passes.slot)
        return stateless_form(node, passes.slot, next(numbers))

    def with_pass_keys(*tensors: tf.Tensor) -> list[tf.Tensor]:
        return call_copy(function, [*tensors, *function.captured_inputs], edit)

    with_pass_keys.__name__ = f"{_COPY_NAME}{passes.slot}"
    copy = tf.function(
        with_pass_keys,
        input_signature=structure.get_flat_tensor_specs(wrapper._input_structure),
        autograph=False,
        experimental_attributes={"_tf_data_function": True},
    ).get_concrete_function()
    if not tf.executing_eagerly():
        copy.add_to_graph(tf.compat.v1.get_default_graph())
    wrapper._function = copy
    FunctionInfo(wrapper).as_written = function
    _DrawInfo(wrapper).passes = passes


def _passes_of(dataset: tf.data.Dataset) -> list[_Passes]:
    wrappers = [wrapper for source in sources(dataset) for wrapper in source._functions()]
    drawing = filter(_DrawInfo.passes.is_set, wrappers)
    return list(dict.fromkeys(_DrawInfo(wrapper).passes for wrapper in drawing))


def _hidden_slots(holder: tf.data.Dataset) -> list[int]:
    """Returns the slots of the functions in nested datasets, which `holder` holds as values.

    An example is a list of datasets that is passed to `interleave`. Only their serialized graphs
    reveal their functions. If a graph cannot be serialized, all slots are returned.
    """
    if not _DrawInfo.hidden_slots.is_set(holder):
        slots = list(range(_num_slots[0]))
        variants = [tensor for tensor in held_tensors(holder) if tensor.dtype == tf.variant]
        if slots and not any(map(tf.is_symbolic_tensor, variants)):
            with tf.init_scope(), contextlib.suppress(tf.errors.OpError, DecodeError):
                slots = sorted({slot for tensor in variants for slot in _slots_in(tensor)})
        _DrawInfo(holder).hidden_slots = slots
    return _DrawInfo(holder).hidden_slots


def _slots_in(variants: tf.Tensor) -> list[int]:
    names = []
    with tf.device("CPU:0"):
        for variant in tf.reshape(variants, [-1]):
            try:
                tf.raw_ops.DatasetCardinality(input_dataset=variant)
            except tf.errors.InvalidArgumentError:  # no datasets, but ragged rows or the like
                return []
            graph = graph_of(tf.data.experimental.from_variant(variant, ()))
            names += [function.signature.name for function in graph.library.function]
    return list(map(int, re.findall(rf"{_COPY_NAME}(\d+)", " ".join(names))))


def _hash(*numbers: int) -> int:
    return int.from_bytes(hashlib.blake2b(repr(numbers).encode(), digest_size=7).digest(), "little")
