"""Tracks which dataset the steps read, to explain a failure or a difference between ranks."""

import itertools
import json

import tensorflow as tf

from tfdist._compat.calls import Call, is_trained_on
from tfdist.comm.process_group import ProcessGroup
from tfdist.data.analysis.chain import static_batch_size
from tfdist.data.causes import Reason
from tfdist.data.checks.diagnosis import NUMBER_BITS, reason_of
from tfdist.data.checks.facts import facts_of
from tfdist.data.input_wait import InputWait
from tfdist.data.randomness.iteration_count import rereads_repeated_shuffle
from tfdist.data.split.share import Facts, InputLayout


class InputTracker:
    """What the steps of a strategy read.

    Attributes:
        dataset: The user's dataset that was iterated last; None if none was.
        first_stages: The first rank of each pipeline over ranks; empty without any.
        trains_on_whole_batches: Whether `fit` gives each batch to one rank, instead of sharding it.
        is_sharded: Whether the running step of an elastic job has been given this rank's shard.
        wait: Measures the wait for input, on the rank that would report it.
        python_layout: How the Python source behind the next dataset was split, or why it was not.
        split_facts: What ranks have last compared of a split input.
        iterator_names: Numbers the iterators of split inputs.
        notices: The lines about inputs that were logged, such as why one was not split.
    """

    def __init__(self, group: ProcessGroup) -> None:
        self._group = group
        self.dataset: tf.data.Dataset | None = None
        self.first_stages: list[int] = []
        self.trains_on_whole_batches = False
        self.is_sharded = False
        self.wait: InputWait | None = None
        self.python_layout: InputLayout | Reason | None = None
        self.split_facts: Facts = {}
        self.iterator_names = itertools.count()
        self.notices: set[str] = set()

    @property
    def batch_size(self) -> int | None:
        """The global batch size, if the dataset fixes it."""
        return None if self.dataset is None else static_batch_size(self.dataset)

    @property
    def shards_may_change(self) -> bool:
        """Whether this rank may get a larger or smaller share of later batches."""
        return self._group.global_world.is_elastic

    def is_undivided(self, call: Call | None) -> bool:
        """Returns whether the input that is being prepared, or the step's, is never sharded."""
        return self.trains_on_whole_batches and (is_trained_on(call) or self._group.in_local_step)

    def reads_global_batches(self, call: Call | None) -> bool:
        """Returns whether a Keras method's steps get global batches.

        Elastic ranks hold them so that they can take over the samples of a lost rank.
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
            # The second is not among the facts that ranks compare, since it changes with each pass.
            facts = {**facts_of(self.dataset), "reread": rereads_repeated_shuffle(self.dataset)}
        return json.dumps({**facts, **self.split_facts})

    def explain_failure(self, message: str, *, is_split: bool = False) -> str:
        """Prefixes an error message with which batch could not be read, and why.

        Other ranks see only this first line.
        """
        if is_split:  # its position in the user's dataset is unknown
            reason = reason_of(message)
            return f"Rank {self._group.rank} cannot read batches of its share: {reason}\n{message}"
        number = self._group.last_fingerprint % 2**NUMBER_BITS
        size = self.batch_size
        which = f" (samples {number * size} to {(number + 1) * size - 1})" if size else ""
        return (
            f"Rank {self._group.rank} cannot read batch {number + 1} of its dataset{which}: "
            f"{reason_of(message)}\n"
            f"{message}"
        )
