"""Optimizer sharding: one rank updates each variable, and alone holds its optimizer state."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import tensorflow as tf
from tensorflow.python.distribute import distribute_utils

from tfdist._compat.calls import Call, current_call
from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.capabilities import is_elementwise
from tfdist._compat.optimizers.nested import leaves
from tfdist._compat.optimizers.slots import check_slots
from tfdist._compat.variables import (
    copies,
    fill,
    first_copy,
    hide_batch_size,
    unwrap,
    variable_path,
)
from tfdist.cluster.topology import Topology
from tfdist.comm.tensors import Gradient
from tfdist.compatibility import Feature, Features
from tfdist.errors import InvalidArgumentError
from tfdist.integration.optimizers.update_hook import hook_updates
from tfdist.plans.assignment import assign_to_ranks
from tfdist.sharding.on_demand import OnDemandState
from tfdist.state.initial_values import fingerprint
from tfdist.state.placement import placement_of
from tfdist.state.store import replicated
from tfdist.state.training_state import build_optimizer
from tfdist.step.components import Pairs, Reduce
from tfdist.step.partition import PartitionedUpdater, SPLIT_BY_ROWS


class OptimizerSharding(PartitionedUpdater):
    """Shards the optimizer state and the update over ranks.

    In a step, gradients are reduced to the owners of their variables, each rank updates its own
    variables, and all gather the new values. That sends as many bytes as an all-reduce. After
    `fit`, all ranks gather the optimizer state, so that any of them can save the model.

    A variable that is larger than a rank's fair share is split by rows, if the optimizer is
    elementwise. Each group of ranks shards all variables in the same way; an owner is a rank's
    `group_rank`.

    Reference:
        Rajbhandari et al. 2019, arXiv 1910.02054, section 5.1. There each rank owns a slice of all
        elements; here it owns whole variables, so that an optimizer may use their norms, or
        multiply them as matrices.
    """

    @property
    def features(self) -> Features:
        return {Feature.SHARDING: True}

    def owners(self, variables: Sequence[tf.Variable]) -> list[int]:
        """Returns the group rank that updates each variable, or `SPLIT_BY_ROWS`.

        Each rank updates its shard of a sharded one.
        """
        if any(not hasattr(variable, "tfdist_owner") for variable in _unsharded(variables)):
            self._assign_owners(variables)
        return [
            self.group_rank if placement_of(variable).is_sharded else variable.tfdist_owner
            for variable in variables
        ]

    def _assign_owners(self, variables: Sequence[tf.Variable]) -> None:
        parts = [part for part in map(_unsharded, _layer_groups(variables)) if part]
        num_ranks = len(self._first)
        fair_share_bytes = sum(sum(map(_size_bytes, part)) for part in parts) / num_ranks
        for first, *_ in parts:
            if _size_bytes(first) > fair_share_bytes and _can_split(first, num_ranks):
                first.tfdist_owner = SPLIT_BY_ROWS

        # A part of which some variable has an owner stays with that owner.
        unassigned = []
        for part in parts:
            unsplit = [v for v in part if getattr(v, "tfdist_owner", None) != SPLIT_BY_ROWS]
            owners = [v.tfdist_owner for v in unsplit if hasattr(v, "tfdist_owner")]
            if owners:
                _set_owner(unsplit, owners[0])
            else:
                unassigned.append(unsplit)

        sizes = [sum(map(_size_bytes, part)) for part in unassigned]
        for part, owner in zip(unassigned, assign_to_ranks(sizes, num_ranks), strict=True):
            _set_owner(part, owner)

    def reduce(self, pairs: Pairs, reduce: Reduce) -> list[Gradient | None]:
        values = list[Gradient]()
        destinations = list[int]()
        own = list[int]()
        owners = self.owners([variable for _, variable in pairs])
        for (gradient, variable), owner in zip(pairs, owners, strict=True):
            if owner == SPLIT_BY_ROWS and not self._needs_slices(gradient):
                # All its new values are sent anyway, whichever rows were looked up.
                dense = _each_copy(gradient, tf.convert_to_tensor)
                own.append(len(values) + self.group_rank)
                for group_rank, rows in enumerate(self._rows(variable)):
                    values.append(_each_copy(dense, lambda copy, rows=rows: copy[rows]))
                    destinations.append(group_rank)
            else:
                own.append(len(values))
                values.append(gradient)
                destinations.append(owner)
        totals = reduce(values, destinations)
        return [totals[index] for index in own]

    def _needs_slices(self, gradient: Gradient) -> bool:
        """Returns whether a gradient is sparse, and the optimizer may square each slice."""
        context = self._runner.context
        is_linear = not KERAS_3 or context.step is None or context.step.merges_slices
        return not is_linear and isinstance(context.copies(gradient)[0], tf.IndexedSlices)

    def select(self, optimizer: keras.optimizers.Optimizer, pairs: Pairs) -> Pairs:
        """Returns the pairs that this rank updates.

        A variable that is split by rows has only this rank's until `publish`.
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
        return selected

    def publish(self, variables: Sequence[tf.Variable]) -> None:
        """Broadcasts the new values of each variable from its owner."""
        variables = _unsharded(variables)
        values = list[Gradient]()
        roots = list[int]()
        parts = list[slice]()
        for variable, owner in zip(variables, self.owners(variables), strict=True):
            if owner == SPLIT_BY_ROWS:
                pieces = self._pieces(variable)
                roots.extend(range(len(pieces)))
            else:
                pieces = [first_copy(variable).read_value()]
                roots.append(owner)
            parts.append(slice(len(values), len(values) + len(pieces)))
            values += pieces
        received = self._group.broadcast_from(values, roots)
        are_split = [part.stop - part.start > 1 for part in parts]
        changed = [
            index
            for index, part in enumerate(parts)
            if are_split[index] or roots[part.start] != self.group_rank
        ]
        mirrored = self._group.mirror(
            [tf.concat(received[parts[index]], 0) for index in changed],
            [variables[index] for index in changed],
        )
        for index, new in zip(changed, mirrored, strict=True):
            for copy, value in zip(
                copies(variables[index]), self._runner.context.copies(new), strict=True
            ):
                with tf.device(copy.device):
                    if are_split[index]:
                        fill(copy, value)
                    else:
                        copy.assign(value)

    def _pieces(self, variable: tf.Variable) -> list[Gradient]:
        """Returns this rank's rows, and placeholders for those of the other ranks."""
        shapes = [[rows.stop - rows.start, *variable.shape[1:]] for rows in self._rows(variable)]
        own = tf.ensure_shape(
            hide_batch_size(first_copy(variable).read_value()), shapes[self.group_rank]
        )
        # Only the shapes of others are used.
        pieces = [tf.fill(shape, tf.reshape(own, [-1])[0]) for shape in shapes]
        pieces[self.group_rank] = own
        return pieces

    def on_call_begin(self, call: Call, *, trains: bool) -> None:
        if trains:
            # A model with its own `fit` may never be compiled.
            optimizer = getattr(call.model, "optimizer", None)
            hook_updates(optimizer)
            if call.method == "fit" and optimizer is not None:
                self._broadcast_loaded_state(call.model)
            self.release(optimizer)

    def _broadcast_loaded_state(self, model: keras.Model) -> None:
        """Sends the owners any state that rank 0 alone has loaded, before rank 0 releases it."""
        slots = replicated([slot for slot, _ in self._held(model.optimizer)])
        checksum = 0
        for slot in slots:
            checksum = fingerprint(first_copy(slot), checksum, is_thorough=True)
        checksums = self._group.all_gather_stacked(
            np.array([len(slots), checksum]), "fit: compare optimizer state"
        )
        if (checksums != checksums[0]).any():
            with model.distribute_strategy.scope():
                build_optimizer(model)
            self._runner.initial_values.broadcast([slot for slot, _ in self._held(model.optimizer)])

    @contextlib.contextmanager
    def gathered(self, optimizer: keras.optimizers.Optimizer | None) -> Iterator[None]:
        with OnDemandState([slot for slot, _ in self._held(optimizer)], self._group).readable():
            yield


def _set_owner(variables: Sequence[tf.Variable], owner: int) -> None:
    for variable in variables:
        variable.tfdist_owner = owner


def _unsharded(variables: Sequence[tf.Variable]) -> list[tf.Variable]:
    return [variable for variable in variables if not placement_of(variable).is_sharded]


def _layer_groups(variables: Sequence[tf.Variable]) -> list[list[tf.Variable]]:
    """Groups the variables that share an owner: a matrix, and the next vectors of its layer."""
    call = current_call()
    groups = list[list[tf.Variable]]()
    last = dict[str, list[tf.Variable]]()
    # An optimizer may have only some of the variables, and another one the rest.
    trainable = call.model.trainable_variables if call else ()
    for variable in trainable:
        layer = variable_path(variable).rpartition("/")[0]
        if len(variable.shape) > 1 or layer not in last:
            last[layer] = []
            groups.append(last[layer])
        last[layer].append(unwrap(variable))
    known = {id(variable) for together in groups for variable in together}
    return [*groups, *([variable] for variable in variables if id(variable) not in known)]


def _can_split(variable: tf.Variable, ranks: int) -> bool:
    """Returns whether each rank gets a row, and the running model's optimizer is elementwise."""
    call = current_call()
    # Eagerly, some of Keras's assignments compare shapes.
    if call is None or call.model.run_eagerly:
        return False
    inner = () if KERAS_3 or call.model.optimizer is None else leaves(call.model.optimizer)
    if any(
        isinstance(optimizer, keras.optimizers.SGD) and not optimizer.momentum
        for optimizer in inner
    ):
        # Keras 2 multiplies its velocity by 0, which TensorFlow replaces by zeros of the whole
        # shape.
        return False
    return (
        len(variable.shape) > 1
        and variable.shape[0] >= ranks
        and is_elementwise(call.model.optimizer)
    )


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
        if KERAS_3:  # whose optimizers square each slice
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
    """Returns the groups of ranks that shard variables; empty if every rank updates all."""


def shard_groups(topology: Topology, sharding: bool | str) -> list[tuple[int, ...]]:
    """The groups of ranks over which variables are sharded; empty if every rank updates all."""
    if sharding != "hosts":
        return [tuple(range(topology.size))] if sharding and topology.size > 1 else []
    if not topology.is_even:
        raise InvalidArgumentError(
            "Sharding within hosts needs the same number of processes on each host.",
            topology=topology,
        )
    return topology.groups if topology.size > topology.num_hosts else []
