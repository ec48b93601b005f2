"""The base of updaters under which each variable has an owner: optimizer sharding, and pipelines over ranks."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.optimizers.slots import slots_of
from tfdist._compat.variables import copies, fill
from tfdist.state.placement import Owned, OwnRows, placement_of, REPLICATED, set_placement
from tfdist.step.components import Updater
from tfdist.step.runner import StepRunner

SPLIT_BY_ROWS = -1
"""In place of an owner: each rank updates some rows."""


class PartitionedUpdater(Updater):
    """Keeps each variable's optimizer state on its owner during `fit`, and gathers it for saving and when `fit` ends.

    Args:
        runner: The strategy's.
        groups: Disjoint groups of ranks, each of which holds the whole state, partitioned in the same way.
    """

    is_partitioned = True

    def __init__(self, runner: StepRunner, groups: Sequence[Sequence[int]]) -> None:
        self._runner, self._group = runner, runner.group
        self._first, self._copies = list(groups[0]), len(groups)
        self.place = next(list(ranks).index(self._group.rank) for ranks in groups if self._group.rank in ranks)

    def owners(self, variables: Sequence[tf.Variable]) -> list[int]:
        return [variable.tfdist_owner for variable in variables]

    def sum_over_owners(self, value: tf.Tensor) -> tf.Tensor:
        return self._runner.all_reduce([[value]])[0] / self._copies

    def on_fit_end(self, model: keras.Model, *, completed: bool) -> None:
        if completed:  # so that any rank may save the model
            self._gather(held for held, _ in self._held(model.optimizer))

    def release(self, optimizer: keras.optimizers.Optimizer) -> None:
        for held, variable in self._held(optimizer):
            self._release(held, variable)

    def release_slot(self, slot: tf.Variable) -> None:
        self._release(slot, slot.tfdist_slot_of)

    @contextlib.contextmanager
    def gathered(self, optimizer: keras.optimizers.Optimizer | None) -> Iterator[None]:
        is_released = any(isinstance(placement_of(held), Owned) for held, _ in self._held(optimizer))
        if is_released:
            self._gather(held for held, _ in self._held(optimizer))
        try:
            yield
        finally:
            if is_released:  # also if the disk is full: the next step updates only a part of the state
                self.release(optimizer)

    def _rows(self, variable: tf.Variable) -> list[slice]:
        """The rows that each rank updates of a variable that is split by rows."""
        rows, places = variable.shape[0], len(self._first)
        return [slice(rows * place // places, rows * (place + 1) // places) for place in range(places)]

    def _held(self, optimizer: keras.optimizers.Optimizer | None) -> list[tuple[tf.Variable, tf.Variable]]:
        """The variables that are partitioned in `fit`, each with the weight whose owner holds it."""
        found = [(slot, variable) for each in nested(optimizer) for slot, variable in slots_of(each)]
        return list({id(slot): (slot, variable) for slot, variable in found}.values())

    def _release(self, held: tf.Variable, variable: tf.Variable) -> None:
        if isinstance(placement_of(held), Owned):
            return
        (owner,) = self.owners([variable])
        is_mine = owner == self.place
        rows = self._rows(held)[self.place] if owner == SPLIT_BY_ROWS else slice(None if is_mine else 0)
        for copy in copies(held) if rows != slice(None) and held.shape.rank else ():
            fill(copy, copy.read_value()[rows])
        set_placement([held], OwnRows(rows, self._first) if owner == SPLIT_BY_ROWS else Owned(self._first[owner], is_mine=is_mine))

    def _gather(self, variables: Iterable[tf.Variable]) -> None:
        for variable in variables:
            if isinstance(placement_of(variable), Owned):
                whole = placement_of(variable).save(variable, self._group)
                set_placement([variable], REPLICATED)
                for copy in copies(variable):
                    fill(copy, whole)
