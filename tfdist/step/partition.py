"""The base of optimizer sharding and of pipelines over ranks, where each variable has an owner."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeVar

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.optimizers.slots import slots_of
from tfdist._compat.variable_info import StageInfo, VariableInfo
from tfdist._compat.variables import copies, fill, first_copy, hide_batch_size
from tfdist.comm.reducers.rows import from_shards, pad_shard
from tfdist.plans.owners import SPLIT_BY_ROWS
from tfdist.plans.shards import split_rows
from tfdist.state.chunks import view_of
from tfdist.state.placement import Owned, OwnRows, placement_of, REPLICATED, set_placement
from tfdist.step.components import Pairs, Updater
from tfdist.step.runner import StepRunner

_Result = TypeVar("_Result")
_MIN_SHARED = 2**14  # elements; a smaller slot is not worth comparing


class PartitionedUpdater(Updater):
    """An updater that keeps each variable's optimizer state on its owner during `fit`.

    The state is gathered for saving, and when `fit` ends.

    Args:
        runner: The strategy's step runner.
        groups: Disjoint groups of ranks, each of which holds the whole state, partitioned in the
            same way.
    """

    is_partitioned = True

    def __init__(self, runner: StepRunner, groups: Sequence[Sequence[int]]) -> None:
        self._runner = runner
        self._group = runner.group
        self._first = list(groups[0])
        self._copies = len(groups)
        self.group_rank = next(
            list(ranks).index(self._group.rank) for ranks in groups if self._group.rank in ranks
        )
        self._initial = weakref.WeakValueDictionary[tuple[str, tf.DType, float, int], tf.Variable]()

    def update(
        self, optimizer: keras.optimizers.Optimizer, pairs: Pairs, apply: Callable[[Pairs], _Result]
    ) -> _Result:
        result = apply(self.select(optimizer, pairs))
        self.publish([variable for _, variable in pairs])
        return result

    def select(self, optimizer: keras.optimizers.Optimizer, pairs: Pairs) -> Pairs:
        """Returns what this rank updates."""
        return pairs

    def publish(self, variables: Sequence[tf.Variable]) -> None:
        """Gives all ranks the updated variables."""

    def on_variable_created(self, variable: tf.Variable) -> None:
        """Lets new optimizer slots with equal initial values share one buffer.

        TensorFlow copies the buffer on a write. So the whole optimizer state never takes memory at
        once, although it can be read or loaded until the first step releases it.
        """
        weight = VariableInfo(variable).slot_of
        size = variable.shape.num_elements() or 0
        if (
            weight is None
            or size < _MIN_SHARED
            or not variable.dtype.is_floating
            or placement_of(weight).is_sharded
        ):
            return
        for copy in copies(variable):
            with tf.init_scope(), tf.device(copy.device):
                if copy.is_initialized():  # else the first run of a traced step initializes it
                    self._share(copy, size)

    def _share(self, copy: tf.Variable, size: int) -> None:
        values = tf.reshape(view_of(copy), [-1])
        # An unaligned slice would be a copy.
        key = (copy.device, copy.dtype, float(values[0]), size if size % 64 else 0)
        earlier = self._initial.get(key)
        shared = None if earlier is None else tf.reshape(view_of(earlier), [-1])[:size]
        if shared is not None and len(shared) == size and tf.reduce_all(shared == values):
            fill(copy, tf.reshape(shared, copy.shape))
        else:
            self._initial[key] = copy

    def owners(self, variables: Sequence[tf.Variable]) -> list[int]:
        return [StageInfo(variable).owner for variable in variables]

    def from_owners(
        self, variables: Sequence[tf.Variable], compute: Callable[[tf.Variable], tf.Tensor]
    ) -> list[tf.Tensor]:
        owners = self.owners(variables)
        values = []
        for variable, owner in zip(variables, owners, strict=True):
            copy = first_copy(variable)
            if owner == SPLIT_BY_ROWS:
                rows = self._rows(variable)[self.group_rank]
                local = tf.cast(hide_batch_size(compute(variable)), copy.dtype)
                local = tf.ensure_shape(local, [rows.stop - rows.start, *variable.shape[1:]])
                values.append(pad_shard(local, variable.shape, len(self._first)))
            elif owner == self.group_rank:
                local = tf.cast(compute(variable), copy.dtype)
                local.set_shape(variable.shape)
                values.append(local)
            else:
                # Of what other ranks send, only the shape is used.
                values.append(copy.read_value())

        received = self._group.broadcast_from(values, owners)
        return [
            from_shards(value, variable.shape) if owner == SPLIT_BY_ROWS else value
            for value, variable, owner in zip(received, variables, owners, strict=True)
        ]

    def sum_over_owners(self, value: tf.Tensor) -> tf.Tensor:
        if self._group.in_local_step:
            return self._runner.sync.sum_over_peers(value)
        return self._runner.all_reduce([[value]])[0] / self._copies

    def on_fit_end(self, model: keras.Model, *, completed: bool) -> None:
        if completed:  # so that any rank may save the model
            self._gather(held for held, _ in self._held(model.optimizer))

    def release(self, optimizer: keras.optimizers.Optimizer) -> None:
        for held, variable in self._held(optimizer):
            self._release(held, variable)

    def release_slot(self, slot: tf.Variable) -> None:
        self._release(slot, VariableInfo(slot).slot_of)

    @contextlib.contextmanager
    def gathered(self, optimizer: keras.optimizers.Optimizer | None) -> Iterator[None]:
        is_released = any(
            isinstance(placement_of(held), Owned) for held, _ in self._held(optimizer)
        )
        if is_released:
            self._gather(held for held, _ in self._held(optimizer))
        try:
            yield
        finally:
            # Release even after an error such as a full disk: the next step updates only a part of
            # the state.
            if is_released:
                self.release(optimizer)

    def _rows(self, variable: tf.Variable) -> list[slice]:
        """Returns the rows that each rank updates of a variable that is split by rows."""
        return split_rows(variable.shape[0], len(self._first))

    def _held(
        self, optimizer: keras.optimizers.Optimizer | None
    ) -> list[tuple[tf.Variable, tf.Variable]]:
        """Returns the optimizer slots that `fit` partitions, each paired with its weight.

        The weight's owner holds the slot.
        """
        by_id = {}
        for inner in nested(optimizer):
            for slot, variable in slots_of(inner):
                if not placement_of(slot).is_sharded:
                    by_id[id(slot)] = (slot, variable)
        return list(by_id.values())

    def _release(self, held: tf.Variable, variable: tf.Variable) -> None:
        if isinstance(placement_of(held), Owned) or placement_of(variable).is_sharded:
            return
        (owner,) = self.owners([variable])
        is_mine = owner == self.group_rank
        if owner == SPLIT_BY_ROWS:
            rows = self._rows(held)[self.group_rank]
        elif is_mine:
            rows = slice(None)
        else:
            rows = slice(0)

        if rows != slice(None) and held.shape.rank:
            for copy in copies(held):
                # A slice, even an empty one, would keep the whole buffer alive.
                with tf.device(copy.device):
                    fill(copy, tf.raw_ops.DeepCopy(x=view_of(copy)[rows]))

        if owner == SPLIT_BY_ROWS:
            set_placement([held], OwnRows(rows, self._first))
        else:
            set_placement([held], Owned(self._first[owner], is_mine=is_mine))

    def _gather(self, variables: Iterable[tf.Variable]) -> None:
        for variable in variables:
            placement = placement_of(variable)
            if isinstance(placement, Owned):
                targets = [] if placement.is_whole else copies(variable)
                placement.gather_into(variable, self._group, targets)
                set_placement([variable], REPLICATED)
