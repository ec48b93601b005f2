"""Optimizer sharding: one rank updates each variable, and alone holds its optimizer state."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import TypeVar

import numpy as np
import tensorflow as tf
from tensorflow.python.distribute import distribute_utils

from tfdist._compat.behavior import keras_behavior
from tfdist._compat.calls import Call, current_call
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.capabilities import (
    clips,
    is_elementwise,
    is_lamb,
    is_lars,
    needs_all_gradients,
)
from tfdist._compat.optimizers.interception import merges_slices_itself
from tfdist._compat.optimizers.nested import leaves, nested
from tfdist._compat.optimizers.slots import check_slots
from tfdist._compat.variables import (
    copies,
    fill,
    first_copy,
    hide_batch_size,
    unwrap,
    variable_path,
)
from tfdist.attached import Field, Record
from tfdist.cluster.topology import Topology
from tfdist.comm.reducers.packing import join
from tfdist.comm.tensors import Gradient, host_variable
from tfdist.compatibility import Feature, Features
from tfdist.errors import InvalidArgumentError
from tfdist.integration.optimizers.scaled_rate import allow_unused_rate
from tfdist.integration.optimizers.update_hook import hook_updates
from tfdist.plans.assignment import assign_to_ranks
from tfdist.plans.owners import SPLIT_BY_ROWS
from tfdist.sharding.on_demand import OnDemandState
from tfdist.sharding.trust_ratios import lamb_on_rows, lars_on_rows
from tfdist.state.checksums import checksum
from tfdist.state.placement import is_sharded, placement_of
from tfdist.state.store import replicated
from tfdist.state.training_state import build_optimizer
from tfdist.step.components import Clip, Pairs, Reduce
from tfdist.step.partition import PartitionedUpdater
from tfdist.step.runner import StepRunner
from tfdist.xla.scopes import outside_xla

_Result = TypeVar("_Result")


class _OwnerInfo(Record):
    """The rank that updates a variable, keyed by whether variables may be split by rows."""

    owners = Field[dict[object, int]]()


class OptimizerSharding(PartitionedUpdater):
    """Shards the optimizer state and the update over ranks.

    In a step, gradients are reduced to the owners of their variables, each rank updates its own
    variables, and all gather the new values. That sends as many bytes as an all-reduce. After
    `fit`, all ranks gather the optimizer state in host memory, so that any can save the model.

    A variable that is larger than the average number of bytes per rank is split by rows. That
    requires an optimizer that is elementwise, or that needs only norms besides, which the ranks
    then compute together. Each group of ranks shards all variables in the same way; an owner is a
    rank's `group_rank`.

    Reference:
        Rajbhandari et al. 2019, arXiv 1910.02054, section 5.1. There each rank owns a slice of all
        elements; here it owns whole variables, so that an optimizer may use their norms, or
        multiply them as matrices.
    """

    def __init__(self, runner: StepRunner, groups: Sequence[Sequence[int]]) -> None:
        super().__init__(runner, groups)
        self._zero = host_variable(0.0, tf.float32)
        # Whether the optimizer of the latest Keras call can update some rows of a variable.
        self._splits = False
        # Checkpoints store residuals by message. So with them, the owners of gradients and the
        # collectives that reduce them are part of the checkpoint format.
        self._has_residuals = self._group.compresses and self._group.reducers.has_residuals

    @property
    def features(self) -> Features:
        return {Feature.SHARDING: True}

    def owners(self, variables: Sequence[tf.Variable]) -> list[int]:
        """Returns the group rank that updates each variable, or `SPLIT_BY_ROWS`.

        For a variable that is itself sharded, such as a large embedding table, the result is this
        rank's group rank, since each rank updates its shard.
        """
        # The thread of a replica has no call, as when SpecTrain predicts weights.
        running = current_call() or self._runner.context.step
        model = None if running is None else running.model
        if model is not None:
            self._splits = self._can_split(model)
        if any(self._owner(variable) is None for variable in _unsharded(variables)):
            self._assign_owners(variables, model)
        return [
            self.group_rank if is_sharded(variable) else _OwnerInfo(variable).owners[self._splits]
            for variable in variables
        ]

    def _owner(self, variable: tf.Variable) -> int | None:
        # There are two assignments, since a later optimizer may need unsplit variables.
        return _OwnerInfo.owners.get(variable, {}).get(self._splits)

    def _set_owner(self, variables: Sequence[tf.Variable], owner: int) -> None:
        for variable in variables:
            _OwnerInfo(variable).owners = {
                **_OwnerInfo.owners.get(variable, {}),
                self._splits: owner,
            }

    def _can_split(self, model: keras.Model) -> bool:
        """Returns whether a model's optimizer can update only some rows of a variable."""
        optimizer = getattr(model, "optimizer", None)
        # Eagerly, some of Keras's assignments compare shapes.
        if optimizer is None or model.run_eagerly:
            return False
        if any(hasattr(inner, "sees_layers") for inner in nested(optimizer)):
            return False
        if self._has_residuals and (clips(optimizer) or needs_all_gradients(optimizer)):
            return False
        return all(map(self._updates_rows, leaves(optimizer)))

    def _updates_rows(self, leaf: keras.optimizers.Optimizer) -> bool:
        is_sgd = isinstance(leaf, keras.optimizers.SGD)
        scales_velocity = is_lars(leaf) or (is_sgd and keras_behavior().sgd_always_has_velocity)
        if scales_velocity and not leaf.momentum:
            # TensorFlow replaces a product with 0 by zeros of the full shape.
            return False
        if is_lars(leaf) or is_lamb(leaf):
            has_norms = keras_behavior().supports_norms_of_shards
            return has_norms and not (self._runner.options.pipelined or self._has_residuals)
        return is_elementwise(leaf)

    def _assign_owners(self, variables: Sequence[tf.Variable], model: keras.Model | None) -> None:
        parts = [part for part in map(_unsharded, _layer_groups(variables, model)) if part]
        num_ranks = len(self._first)
        fair_share_bytes = sum(sum(map(_size_bytes, part)) for part in parts) / num_ranks
        for first, *_ in parts:
            has_enough_rows = len(first.shape) > 1 and first.shape[0] >= num_ranks
            if self._splits and has_enough_rows and _size_bytes(first) > fair_share_bytes:
                self._set_owner([first], SPLIT_BY_ROWS)

        # A part of which some variable has an owner stays with that owner.
        unassigned = []
        for part in parts:
            unsplit = [variable for variable in part if self._owner(variable) != SPLIT_BY_ROWS]
            owners = [owner for owner in map(self._owner, unsplit) if owner is not None]
            if owners:
                self._set_owner(unsplit, owners[0])
            else:
                unassigned.append(unsplit)

        sizes = [sum(map(_size_bytes, part)) for part in unassigned]
        for part, owner in zip(unassigned, assign_to_ranks(sizes, num_ranks), strict=True):
            self._set_owner(part, owner)

    def reduce(self, pairs: Pairs, reduce: Reduce) -> list[Gradient | None]:
        values = list[Gradient]()
        destinations = list[int]()
        own_indices = list[int]()
        owners = self.owners([variable for _, variable in pairs])
        for (gradient, variable), owner in zip(pairs, owners, strict=True):
            is_split = owner == SPLIT_BY_ROWS and not self._needs_slices(gradient)
            if is_split:
                # All its new values are sent anyway, whichever rows were looked up.
                gradient = _each_copy(gradient, tf.convert_to_tensor)
            if is_split and self._has_residuals:
                own_indices.append(len(values) + self.group_rank)
                for group_rank, rows in enumerate(self._rows(variable)):
                    values.append(_each_copy(gradient, lambda copy, rows=rows: copy[rows]))
                    destinations.append(group_rank)
            else:
                own_indices.append(len(values))
                values.append(gradient)
                destinations.append(owner)
        totals = reduce(values, destinations)
        return [totals[index] for index in own_indices]

    def _needs_slices(self, gradient: Gradient) -> bool:
        """Returns whether a gradient is sparse, and making it dense would change the update.

        An optimizer may square each slice, and LARS applies no trust ratio or decay to slices.
        """
        context = self._runner.context
        step = context.step
        if merges_slices_itself() or step is None:
            return False
        optimizer = getattr(step.model, "optimizer", None)
        if step.merges_slices and not any(map(is_lars, leaves(optimizer))):
            return False
        return isinstance(context.copies(gradient)[0], tf.IndexedSlices)

    def can_clip_shards(self) -> bool:
        has_norms = keras_behavior().supports_norms_of_shards
        if not has_norms or self._group.in_local_step or self._runner.options.pipelined:
            return False
        call = current_call()
        return call is not None and not self._has_residuals and self._can_split(call.model)

    def clip(self, pairs: Pairs, clip: Clip) -> list[Gradient]:
        """Clips this rank's part of each gradient as the full gradient would be clipped.

        The function `clip` receives this rank's elements plus one more: the norm of the elements on
        the other ranks. So each gradient keeps its full norm, and the global norm is right too. The
        result for a variable that another rank owns is a placeholder.

        This is a collective: every rank must call it.
        """
        gradients = [gradient for gradient, _ in pairs]
        with tf.device(self._group.device):
            parts = self._own_parts(pairs)
        if not parts:
            return clip(gradients)

        squares = self._gather_squares(list(parts.values()))
        with tf.device(self._group.device):
            others = tf.concat([squares[: self.group_rank], squares[self.group_rank + 1 :]], 0)
            other_norms = tf.split(tf.sqrt(tf.reduce_sum(others, 0)), len(parts))
            for (index, part), norm in zip(parts.items(), other_norms, strict=True):
                if gradients[index] is None or part.shape != pairs[index][1].shape:
                    gradients[index] = join([part, tf.cast(norm, part.dtype)])

            clipped = list(clip(gradients))
            for index, part in parts.items():
                if part.shape.rank > 1 and part.shape != pairs[index][1].shape:
                    clipped[index] = tf.reshape(clipped[index][:-1], part.shape)
        return clipped

    def _own_parts(self, pairs: Pairs) -> dict[int, tf.Tensor]:
        """Returns this rank's part of each gradient, keyed by the index in `pairs`.

        A part is the full gradient, some rows, or an empty vector if another rank owns the
        variable. Sparse gradients and those of sharded variables are left out.
        """
        parts = {}
        owners = self.owners([variable for _, variable in pairs])
        for index, (gradient, variable) in enumerate(pairs):
            # Every rank has all slices, and a sharded table is traced as if it were replicated.
            if isinstance(gradient, tf.IndexedSlices) or is_sharded(variable):
                continue
            if owners[index] not in (SPLIT_BY_ROWS, self.group_rank):
                gradient = tf.zeros([0], variable.dtype)
            elif owners[index] == SPLIT_BY_ROWS and gradient.shape == variable.shape:
                # Measuring the noise scale takes an all-reduce.
                gradient = gradient[self._rows(variable)[self.group_rank]]
            parts[index] = gradient
        return parts

    def _gather_squares(self, tensors: Sequence[tf.Tensor]) -> tf.Tensor:
        """Returns a matrix of squared norms, with a row for each rank and a column for each tensor.

        This is a collective: every rank must call it.
        """
        dtype = tf.float64 if any(tensor.dtype == tf.float64 for tensor in tensors) else tf.float32
        with tf.device(self._group.device):
            squares = 2 * tf.stack([tf.nn.l2_loss(tf.cast(tensor, dtype)) for tensor in tensors])
            if all(tensor.shape.num_elements() == 0 for tensor in tensors):
                # Horovod's operations are not stateful: with a constant input, TensorFlow would
                # run them only once.
                with outside_xla():
                    squares += tf.cast(self._zero.read_value(), dtype)
        return self._group.broadcast_from([squares], [SPLIT_BY_ROWS])[0]

    def _full_norms(self, tensors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Returns the norms of tensors split by rows. Every rank must call this collective."""
        if not tensors:
            return []
        squares = self._gather_squares(tensors)
        with tf.device(self._group.device):
            return tf.unstack(tf.sqrt(tf.reduce_sum(squares, 0)))

    def update(
        self, optimizer: keras.optimizers.Optimizer, pairs: Pairs, apply: Callable[[Pairs], _Result]
    ) -> _Result:
        if not is_lars(optimizer) and not is_lamb(optimizer):
            return super().update(optimizer, pairs, apply)

        def apply_with_full_norms(selected: Pairs) -> _Result:
            split = [
                (self._runner.context.copies(gradient)[0], variable)
                for gradient, variable in selected
                if self.owners([variable]) == [SPLIT_BY_ROWS]
            ]
            if not split:
                return apply(selected)
            on_rows = lars_on_rows if is_lars(optimizer) else lamb_on_rows
            with on_rows(optimizer, split, self._full_norms):
                return apply(selected)

        return super().update(optimizer, pairs, apply_with_full_norms)

    def select(self, optimizer: keras.optimizers.Optimizer, pairs: Pairs) -> Pairs:
        """Returns the pairs that this rank updates.

        A variable that is split by rows is cut down to this rank's rows, until `publish` restores
        the full value.
        """
        with tf.init_scope():
            check_slots(optimizer)
            self.release(optimizer)
        owners = self.owners([variable for _, variable in pairs])
        selected = []
        for (gradient, variable), owner in zip(pairs, owners, strict=True):
            if owner == SPLIT_BY_ROWS:
                rows = self._rows(variable)[self.group_rank]
                gradient = _each_copy(
                    gradient,
                    lambda copy, rows=rows, variable=variable: _take(copy, rows, variable.shape[0]),
                )
                for copy in copies(variable):
                    with tf.device(copy.device):
                        fill(copy, copy.read_value()[rows])
            if owner in (SPLIT_BY_ROWS, self.group_rank):
                selected.append((gradient, variable))
        if not selected:
            allow_unused_rate(optimizer)
        return selected

    def publish(self, variables: Sequence[tf.Variable]) -> None:
        """Broadcasts the new values of each variable from its owner."""
        variables = _unsharded(variables)
        owners = self.owners(variables)
        received = self.from_owners(variables, lambda variable: first_copy(variable).read_value())
        changed = [index for index, owner in enumerate(owners) if owner != self.group_rank]
        mirrored = self._group.mirror(
            [received[index] for index in changed], [variables[index] for index in changed]
        )
        for index, new in zip(changed, mirrored, strict=True):
            for copy, value in zip(
                copies(variables[index]), self._runner.context.copies(new), strict=True
            ):
                with tf.device(copy.device):
                    if owners[index] == SPLIT_BY_ROWS:
                        fill(copy, value)
                    else:
                        copy.assign(value)

    def on_call_begin(self, call: Call, *, trains: bool) -> None:
        if trains:
            # A model with its own `fit` may never be compiled.
            optimizer = getattr(call.model, "optimizer", None)
            hook_updates(optimizer)
            if call.method == "fit" and optimizer is not None:
                self._broadcast_loaded_state(call.model)
            self.release(optimizer)

    def _broadcast_loaded_state(self, model: keras.Model) -> None:
        """Broadcasts rank 0's optimizer state if it differs between ranks.

        That happens if only rank 0 has loaded a checkpoint. The owners must receive the state
        before rank 0 frees the slots that it does not own.
        """
        slots = replicated([slot for slot, _ in self._held(model.optimizer)])
        checksums = self._group.all_gather_stacked(
            np.array([len(slots), checksum(slots)]), "fit: compare optimizer state"
        )
        if (checksums != checksums[0]).any():
            with model.distribute_strategy.scope():
                build_optimizer(model)
            self._runner.initial_values.broadcast([slot for slot, _ in self._held(model.optimizer)])

    @contextlib.contextmanager
    def gathered(self, optimizer: keras.optimizers.Optimizer | None) -> Iterator[None]:
        with OnDemandState([slot for slot, _ in self._held(optimizer)], self._group).readable():
            yield


def _unsharded(variables: Sequence[tf.Variable]) -> list[tf.Variable]:
    return [variable for variable in variables if not placement_of(variable).is_sharded]


def _layer_groups(
    variables: Sequence[tf.Variable], model: keras.Model | None
) -> list[list[tf.Variable]]:
    """Groups the variables that must have the same owner.

    A group is typically a matrix and the vectors that follow it in its layer, such as a kernel and
    its bias.
    """
    groups = list[list[tf.Variable]]()
    last = dict[str, list[tf.Variable]]()
    # An optimizer may have only some of the variables, and another one the rest.
    trainable = () if model is None else model.trainable_variables
    for variable in trainable:
        layer = variable_path(variable).rpartition("/")[0]
        if len(variable.shape) > 1 or layer not in last:
            last[layer] = []
            groups.append(last[layer])
        last[layer].append(unwrap(variable))
    known = {id(variable) for together in groups for variable in together}
    return [*groups, *([variable] for variable in variables if id(variable) not in known)]


def _size_bytes(variable: tf.Variable) -> int:
    return int(variable.shape.num_elements() * variable.dtype.size)


def _each_copy(
    value: Gradient | tf.distribute.DistributedValues, change: Callable[..., tf.Tensor]
) -> Gradient:
    if not isinstance(value, tf.distribute.DistributedValues):
        return change(value)
    changed = []
    for copy in value.values:
        with tf.device(copy.device):
            changed.append(change(copy))
    return distribute_utils.regroup(tuple(changed))


def _take(gradient: Gradient, rows: slice, all_rows: int) -> Gradient:
    """Slices a gradient to some rows, unless it has been sliced already."""
    if isinstance(gradient, tf.IndexedSlices):
        indices = gradient.indices - rows.start
        count = rows.stop - rows.start
        segments = tf.where((indices >= 0) & (indices < count), indices, -1)  # -1 is dropped
        if not merges_slices_itself():  # an optimizer may square each slice
            kept = tf.where(segments >= 0)[:, 0]
            shape = tf.stack(
                [tf.shape(hide_batch_size(tf.zeros([count, 0])))[0], *gradient.shape[1:]]
            )
            return tf.IndexedSlices(
                tf.gather(gradient.values, kept), tf.gather(indices, kept), shape
            )
        gradient = tf.math.unsorted_segment_sum(gradient.values, segments, count)
    elif gradient.shape[0] == all_rows:
        gradient = gradient[rows]
    return hide_batch_size(gradient)


def shard_groups(topology: Topology, sharding: bool | str) -> list[tuple[int, ...]]:
    """Returns the groups of ranks that shard variables; empty if every rank updates all."""
    if sharding != "hosts":
        return [tuple(range(topology.size))] if sharding and topology.size > 1 else []
    if not topology.is_even:
        raise InvalidArgumentError(
            "Sharding within hosts needs the same number of processes on each host.",
            topology=topology,
        )
    return topology.groups if topology.size > topology.num_hosts else []
