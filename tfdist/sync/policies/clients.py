"""The data of federated clients."""

from __future__ import annotations

import collections
import functools
import zlib
from collections.abc import Callable, Iterable

import tensorflow as tf

from tfdist.data.batch_source import BatchSource, Elements
from tfdist.data.batches import empty_like, with_unknown_batch_size
from tfdist.data.datasets.fast_forward import must_read, replay_pass
from tfdist.data.datasets.global_input import in_order
from tfdist.data.randomness.iteration_count import reshuffles_of, uncounted_iterator
from tfdist.errors import InvalidArgumentError
from tfdist.plans.clients import assign_clients, sample_clients
from tfdist.sync.federated_averaging import FederatedAveraging


class ClientInput(BatchSource):
    """The batch source of a round: this rank's clients, one after the other.

    Unless clients are simulated, this rank is the only client here, and the argument `dataset` is
    its data.

    A client's shuffle order depends only on how many rounds it has taken part in, whichever ranks
    trained it, and including the rounds before a resumption from a checkpoint.

    Attributes:
        rank: This rank's index among the `size` ranks that share the round's clients; None if it
            has none to train.
    """

    elements: Elements = "whole batches"
    is_per_rank = True

    def __init__(
        self, sync: FederatedAveraging, dataset: tf.data.Dataset, round_number: Callable[[], int]
    ) -> None:
        self._sync = sync
        self._round = round_number
        self._is_simulated = sync.clients is not None
        self._clients = list(sync.clients) if sync.clients is not None else [dataset]
        self._spec = tf.nest.map_structure(with_unknown_batch_size, dataset.element_spec)
        self.rank: int | None = 0
        self.size = 1
        self._counted_rounds = round_number()
        # Each client's rounds that this process has not read.
        self._missed: collections.Counter[int] = collections.Counter()
        self._replayed: set[int] = set()
        shuffles = list(map(reshuffles_of, self._clients))
        users = collections.Counter(
            shuffle for client_shuffles in shuffles for shuffle in client_shuffles
        )
        self._shuffled = {
            client for client, client_shuffles in enumerate(shuffles) if client_shuffles
        }
        self._sharing = {
            client
            for client, client_shuffles in enumerate(shuffles)
            if any(users[shuffle] > 1 for shuffle in client_shuffles)
        }

    @property
    def client_datasets(self) -> list[tf.data.Dataset]:
        return self._clients

    def skip(self, steps: int) -> ClientInput:
        """Skips nothing: each round has an iterator of its own."""
        return self

    @functools.cached_property
    def steps(self) -> list[int]:
        """The steps that each local client takes in a round."""
        steps = [self._sync.local_epochs * _count_batches(dataset) for dataset in self._clients]
        if not all(steps):
            raise InvalidArgumentError(
                "Each client must have samples.", empty_client=steps.index(0), rank=self.rank
            )
        return steps

    def sampled(self, round_number: int) -> list[int]:
        """Returns the indices in `client_datasets` of the clients that take part in a round.

        Simulated clients are included whichever rank trains them. If this rank is itself a client,
        the result is `[0]` or empty.
        """
        count = len(self._clients) if self._is_simulated else self.size
        drawn = sample_clients(count, self._sync.fraction, self._sync.seed, round_number)
        if self._is_simulated:
            return drawn
        return [0] if self.rank in drawn else []

    def clients(self, without: Iterable[int] = ()) -> list[int]:
        """Returns the clients that this rank trains in this round."""
        drawn = sorted(set(self.sampled(self._round())) - set(without))
        if self.rank is None:
            return []
        if not self._is_simulated:
            return drawn
        steps = {client: self.steps[client] for client in drawn}
        return assign_clients(steps, self.size)[self.rank]

    def checksum(self) -> int:
        """Returns a checksum of this rank's clients in this round, and their numbers of steps."""
        return zlib.crc32(str([(client, self.steps[client]) for client in self.clients()]).encode())

    @property
    def dataset(self) -> tf.data.Dataset:
        return self.batches_of(self.clients())

    def batches_of(self, clients: list[int]) -> tf.data.Dataset:
        """Returns the batches of some clients in a round; one empty batch if there is no client."""
        datasets = [self._clients[client] for client in clients]
        epochs = self._sync.local_epochs
        if epochs > 1:  # the options keep tf.data from fusing a shuffle with the repeat
            datasets = [
                dataset.with_options(tf.data.Options()).repeat(epochs) for dataset in datasets
            ]
        # With an empty first part, the iterators that Keras creates and never reads reshuffle
        # nothing.
        empty = tf.data.Dataset.from_tensors(tf.nest.map_structure(empty_like, self._spec))
        datasets.insert(0, empty.take(0 if clients else 1))
        # The spec has no batch size, which avoids a retrace for a client's last batch.
        parts = [
            tf.data.experimental.from_variant(tf.data.experimental.to_variant(dataset), self._spec)
            for dataset in datasets
        ]
        return in_order(functools.reduce(tf.data.Dataset.concatenate, parts))

    def fast_forward(self, clients: Iterable[int]) -> None:
        """Advances the clients' shuffle orders past the rounds that this process has not read.

        Those rounds ran on other ranks, or before the job was resumed.
        """
        # Counting may read the data, which comes first in any run.
        _ = self.steps
        epochs = int(self._sync.local_epochs)
        if self._shuffled:
            for number in range(self._counted_rounds, self._round()):
                self._missed.update(self.sampled(number))
        self._counted_rounds = self._round()
        for client in sorted(self._shuffled & {*clients, *self._sharing}):
            dataset = self._clients[client]
            for _ in range(self._missed[client]):
                self._missed[client] -= 1
                for _ in range(epochs):
                    replay_pass(
                        dataset,
                        uncounted_iterator,
                        reads=must_read(dataset, is_first=client not in self._replayed),
                    )
                    self._replayed.add(client)
                if epochs > 1:  # `repeat` creates one more after its last pass
                    with tf.device("CPU:0"):
                        uncounted_iterator(dataset)

    def begin_reading(self, clients: list[int]) -> None:
        """Brings the clients' shuffles up to date; call it before reading `batches_of` them."""
        self.fast_forward(clients)
        self._missed.subtract(clients)

    def end_reading(self, iterator: tf.data.Iterator) -> None:
        """Reads past the last batch, if any client's data is shuffled.

        Reaching the end may trigger a reshuffle, which must not depend on how far prefetching got.
        """
        if self._shuffled:
            iterator.get_next_as_optional()

    def batch_like(self, *, may_read: bool) -> object:
        return self._spec


def _count_batches(dataset: tf.data.Dataset) -> int:
    count = int(dataset.cardinality())
    if count == tf.data.INFINITE_CARDINALITY:
        raise InvalidArgumentError(
            "The dataset of a client must be finite: remove `repeat()`.", cardinality="infinite"
        )
    return count if count >= 0 else int(dataset.reduce(0, lambda before, *batch: before + 1))
