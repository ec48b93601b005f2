"""The state that a strategy's datasets and iterators share with each other and with its steps."""

from __future__ import annotations

import contextlib
import itertools
import json
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple, Protocol

import tensorflow as tf

from tfdist._compat.calls import Call, is_trained_on
from tfdist.comm.process_group import ProcessGroup
from tfdist.comm.scatter import BackgroundScatter
from tfdist.data import route
from tfdist.data.analysis.chain import static_batch_size
from tfdist.data.batch_source import BatchSource
from tfdist.data.checks.diagnosis import NUMBER_BITS, reason_of
from tfdist.data.checks.facts import facts_of
from tfdist.data.dummy_samples import DummySamples
from tfdist.data.input_wait import InputWait
from tfdist.data.randomness.iteration_count import rereads_repeated_shuffle
from tfdist.data.split.share import Facts, InputLayout


class InputOptions(Protocol):
    """The arguments of the strategy that concern its input."""

    @property
    def shard_input(self) -> bool: ...

    @property
    def global_randomness(self) -> bool: ...

    @property
    def pipelined(self) -> bool | int: ...


class Sync(Protocol):
    """What input needs of a sync policy."""

    has_local_steps: bool
    has_client_data: bool

    def client_data(self, dataset: tf.data.Dataset) -> BatchSource: ...


class Argument(NamedTuple):
    """The input `x` of a Keras method, held while Keras converts it to a dataset.

    Attributes:
        layout: How a Python source was split, under `shard_input`.
    """

    x: object
    facts: route.Facts
    layout: InputLayout | None = None


class InputTracker:
    """Holds the state of one strategy's inputs. `inputs_of` returns it.

    Args:
        observe: A function that is called with the shards of each batch.

    Attributes:
        dummies: Supplies a sample to replicas that have none.
        sync: The sync policy; None without one.
        scatter: Sends the shards of input that rank 0 reads; None outside of a strategy.
        knows_rank: Whether the script has asked for its rank, and so may have split its data by
            rank.
        has_read_once: Whether rank 0 has read any input on behalf of all ranks.
        read_once: The inputs that rank 0 has read on behalf of all ranks, by their `id`.
        argument: The input that a Keras method is preparing.
        dataset: The user's dataset that was iterated last; None if none was.
        is_read_once: Whether rank 0 reads `dataset` on behalf of all ranks.
        first_stages: The first rank of each pipeline over ranks; empty without any.
        trains_on_whole_batches: Whether `fit` gives each batch to one rank, instead of sharding it.
        is_sharded: Whether the running step of an elastic job has been given this rank's shard.
        wait: Measures the wait for input, on the rank that would report it.
        split_facts: The facts about the current input that ranks compare instead of its samples.
        iterator_names: A counter that gives each iterator over a split input a distinct number.
        notices: The notices about inputs that were already logged, so that none is repeated.
    """

    def __init__(
        self,
        group: ProcessGroup,
        options: InputOptions,
        observe: Callable[[Sequence[object]], None],
    ) -> None:
        self._group = group
        self.options = options
        self.observe = observe
        self.dummies = DummySamples(group)
        self.sync: Sync | None = None
        self.scatter: BackgroundScatter | None = None
        self.knows_rank = False
        self.has_read_once = False
        self.read_once = weakref.WeakValueDictionary[int, object]()
        self.argument: Argument | None = None
        self.dataset: tf.data.Dataset | None = None
        self.is_read_once = False
        self.first_stages: list[int] = []
        self.trains_on_whole_batches = False
        self.is_sharded = False
        self.wait: InputWait | None = None
        self.split_facts: Facts = {}
        self.iterator_names = itertools.count()
        self.notices: set[str] = set()
        self._before_pass = 0

    @contextlib.contextmanager
    def preparing(self, argument: Argument) -> Iterator[None]:
        """Records the input from which Keras makes the dataset that this block distributes."""
        self.argument = argument
        try:
            yield
        finally:
            self.argument = None

    @property
    def batch_size(self) -> int | None:
        """The global batch size, if the dataset fixes it."""
        return None if self.dataset is None else static_batch_size(self.dataset)

    @property
    def shards_may_change(self) -> bool:
        """Whether this rank may get a larger or smaller share of later batches."""
        return self._group.global_world.is_elastic

    def is_undivided(self, call: Call | None) -> bool:
        """Returns whether this call's batches go to one rank each, instead of being sharded."""
        return self.trains_on_whole_batches and (is_trained_on(call) or self._group.in_local_step)

    def reads_global_batches(self, call: Call | None) -> bool:
        """Returns whether a Keras method's steps get global batches instead of shards.

        Elastic ranks hold global batches so that they can take over the samples of a lost rank.
        """
        if self.is_undivided(call):
            return False
        if self.shards_may_change and call is not None and not self.is_sharded:
            return True
        return bool(self.first_stages) and is_trained_on(call)

    def describe(self) -> str:
        """Returns what is known of the dataset, as JSON."""
        facts: dict[str, object] = {}
        if self.dataset is not None:
            # "reread" is not in `facts_of`, which ranks compare, since it changes with each pass.
            facts = {**facts_of(self.dataset), "reread": rereads_repeated_shuffle(self.dataset)}
        return json.dumps({**facts, **self.split_facts})

    def begin_pass(self) -> None:
        """Remembers the fingerprint of the last batch that an earlier iterator has read."""
        self._before_pass = self._group.last_fingerprint

    def explain_failure(self, message: str) -> str:
        """Prefixes an error message with a line that says which batch could not be read, and why.

        Other ranks see only that first line.
        """
        rank = 0 if self.is_read_once else self._group.rank
        if self.options.shard_input and not self.is_read_once:  # the position is unknown
            reason = reason_of(message)
            return f"Rank {rank} cannot read batches of its share: {reason}\n{message}"
        last = self._group.last_fingerprint
        number = 0 if last == self._before_pass else last % 2**NUMBER_BITS
        size = self.batch_size
        which = f" (samples {number * size} to {(number + 1) * size - 1})" if size else ""
        return (
            f"Rank {rank} cannot read batch {number + 1} of its dataset{which}: "
            f"{reason_of(message)}\n"
            f"{message}"
        )


def inputs_of(strategy: tf.distribute.Strategy) -> InputTracker:
    """Returns the tracker of a `HierarchicalStrategy`."""
    return strategy.extended.inputs
