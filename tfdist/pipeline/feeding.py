"""Reads the batches that `fit` gives a pipeline."""

import itertools
from collections.abc import Iterator

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.data.checks.fingerprint import fingerprint_of, numbered
from tfdist.integration.fit.loop import steps_of_execution
from tfdist.pipeline.own_batches import join_batches
from tfdist.pipeline.stage_ranks import StageRanks
from tfdist.pipeline.stages import Batch


class BatchReader:
    """A reader that stays one batch ahead if the length of an epoch is unknown.

    The pipeline must recognize the last batch in order to drain.

    Attributes:
        has_own_data: Whether the last batches were those of one pipeline over ranks, and not global
            ones.
    """

    def __init__(self, owners: StageRanks | None) -> None:
        self._owners = owners
        self.has_own_data = self._joins = False
        # An iterator, with the batch that was taken from it.
        self.ahead: tuple[object, list[object]] = None, []

    def read(
        self, iterator: Iterator[object], strategy: tf.distribute.Strategy
    ) -> tuple[list[Batch], bool]:
        """Returns the batches of one execution, and whether the epoch ends with them."""
        if self._owners is not None:
            elements = getattr(iterator, "_elements", None)
            self._joins = elements == "replica batches"
            self.has_own_data = self._joins or (
                elements == "whole batches" and strategy.extended.runner.sync.has_client_data
            )
        count, is_last = steps_of_execution()
        if is_last is not None:
            return [self._unpack(next(iterator), strategy) for _ in range(count)], is_last
        batches = self.ahead[1] if self.ahead[0] is iterator else []
        batches = [*batches, *itertools.islice(iterator, count + 1 - len(batches))]
        self.ahead = iterator, batches[count:]
        if not batches:
            raise StopIteration
        return [self._unpack(batch, strategy) for batch in batches[:count]], len(batches) <= count

    def _unpack(self, batch: object, strategy: tf.distribute.Strategy) -> Batch:
        local = strategy.experimental_local_results
        owners = self._owners
        if owners is not None and self._joins:
            batch = join_batches(batch, owners, strategy.extended.group)
        if (
            owners is not None
            and owners.group_rank == 0
            and not self.has_own_data
            and strategy.check_input != "off"
        ):
            # Only the batches of the first stages are trained on, each pipeline taking a shard.
            strategy.extended.group.record_fingerprint(numbered(fingerprint_of(batch), 1))
        elif owners is not None:  # a round would compare that of the last validation batch
            strategy.extended.group.record_fingerprint(tf.constant(0, tf.int64))
        return keras.utils.unpack_x_y_sample_weight(
            tf.nest.map_structure(lambda tensor: local(tensor)[0], batch)
        )
