"""Optimizer sharding: each variable is updated by one rank, which alone holds its optimizer
state.
"""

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

    ```
    a step       gradients are reduced to the owners of their variables       as many bytes as an all-reduce
                 each rank updates its variables                              its optimizer sees whole variables
                 all ranks gather the new values
    after `fit`  all ranks gather the optimizer state                         any of them can save the model
    ```

    A variable that is larger than a rank's fair share is split by rows, if the optimizer is
    elementwise. Each group of ranks shards all variables in the same way; an owner is a rank's
    `place` in its group.

    Reference:
        Rajbhandari et al. 2019, arXiv 1910.02054, section 5.1. There each rank owns a slice of all
        elements; here it owns whole variables, so that an optimizer may use their norms, or
        multiply them as matrices.
    """

    @property
    def features(self) -> Features:
        return {Feature.SHARDING: True}

    def owners(self, variables: Sequence[tf.Variable]) -> list[int]:
        """The place of the rank that updates each variable, or `SPLIT_BY_ROWS`.

        Each rank updates its shard of a sharded one.
        """
        if any(not hasattr(variable, "tfdist_owner") for variable in _unsharded(variables)):
            self._assign_owners(variables)
        return [
            self.place if placement_of(variable).is_sharded else variable.tfdist_owner
            for variable in variables
        ]

    def _assign_owners(self, variables: Sequence[tf.Variable]) -> None:
        parts = [part for part in map(_unsharded, _layer_groups(variables)) if part]
        fair_share_bytes = sum(_size_bytes(each) for part in parts for each in part) / len(
            self._first
        )
        for variable in [
            part[0]
            for part in parts
            if _size_bytes(part[0]) > fair_share_bytes and _can_split(part[0], len(self._first))
        ]:
            variable.tfdist_owner = SPLIT_BY_ROWS
        parts = [
            [each for each in part if getattr(each, "tfdist_owner", None) != SPLIT_BY_ROWS]
            for part in parts
        ]
        owners = [
            next((each.tfdist_owner for each in part if hasattr(each, "tfdist_owner")), None)
            for part in parts
        ]
        new = [part for part, owner in zip(parts, owners, strict=True) if owner is None]
        assigned = iter(
            assign_to_ranks([sum(map(_size_bytes, part)) for part in new], len(self._first))
        )
        for part, owner in zip(parts, owners, strict=True):
            owner = next(assigned) if owner is None else owner
            for variable in part:
                variable.tfdist_owner = owner

    def reduce(self, pairs: Pairs, reduce: Reduce) -> list[Gradient | None]:
        values = list[Gradient]()
        places = list[int]()
        own = list[int]()
        for (gradient, to), owner in zip(pairs, self.owners([to for _, to in pairs]), strict=True):
            pieces = [gradient]
            of_pieces = [owner]
            is_split = owner == SPLIT_BY_ROWS and not self._needs_slices(gradient)
            # densified: all its new values are sent anyway, whichever rows were looked up.
            if is_split:
                whole = _each_copy(gradient, tf.convert_to_tensor)
                pieces = [
                    _each_copy(whole, lambda copy, rows=rows: copy[rows]) for rows in self._rows(to)
                ]
                of_pieces = list(range(len(pieces)))
            own.append(len(values) + (self.place if is_split else 0))
            values += pieces
            places += of_pieces
        totals = reduce(values, places)
        return [totals[index] for index in own]

    def _needs_slices(self, gradient: Gradient) -> bool:
        """Whether a gradient is sparse, and the optimizer may square its slices one by one."""
        context = self._runner.context
        is_linear = not KERAS_3 or context.step is None or context.step.merges_slices
        return not is_linear and isinstance(context.copies(gradient)[0], tf.IndexedSlices)

    def select(self, optimizer: keras.optimizers.Optimizer, pairs: Pairs) -> Pairs:
        """The pairs that this rank updates.

        A variable that is split by rows has only this rank's until `publish`.
        """
        with tf.init_scope():
            check_slots(optimizer)
            self.release(optimizer)
        owners = self.owners([variable for _, variable in pairs])
        found = []
        for (gradient, variable), owner in zip(pairs, owners, strict=True):
            if owner == SPLIT_BY_ROWS:
                rows = self._rows(variable)[self.place]
                gradient = _each_copy(
                    gradient,
                    lambda copy, rows=rows, variable=variable: _take(copy, rows, variable.shape[0]),
                )
                for copy in copies(variable):
                    with tf.device(copy.device):
                        fill(copy, copy.read_value()[rows])
            if owner in (SPLIT_BY_ROWS, self.place):
                found.append((gradient, variable))
        return found

    def publish(self, variables: Sequence[tf.Variable]) -> None:
        """Broadcasts the new values of each variable from its owner."""
        variables = _unsharded(variables)
        values = list[Gradient]()
        places = list[int]()
        parts = list[slice]()
        for variable, owner in zip(variables, self.owners(variables), strict=True):
            pieces = (
                [first_copy(variable).read_value()]
                if owner != SPLIT_BY_ROWS
                else self._pieces(variable)
            )
            parts.append(slice(len(values), len(values) + len(pieces)))
            places += [owner] if owner != SPLIT_BY_ROWS else range(len(pieces))
            values += pieces
        found = self._group.broadcast_from(values, places)
        are_split = [part.stop - part.start > 1 for part in parts]
        changed = [
            index
            for index, part in enumerate(parts)
            if are_split[index] or places[part.start] != self.place
        ]
        mirrored = self._group.mirror(
            [tf.concat(found[parts[index]], 0) for index in changed],
            [variables[index] for index in changed],
        )
        for index, new in zip(changed, mirrored, strict=True):
            for copy, value in zip(
                copies(variables[index]), self._runner.context.copies(new), strict=True
            ):
                with tf.device(copy.device):
                    fill(copy, value) if are_split[index] else copy.assign(value)

    def _pieces(self, variable: tf.Variable) -> list[Gradient]:
        """This rank's rows, and placeholders for those of the other ranks."""
        shapes = [[rows.stop - rows.start, *variable.shape[1:]] for rows in self._rows(variable)]
        own = tf.ensure_shape(
            hide_batch_size(first_copy(variable).read_value()), shapes[self.place]
        )
        # Only the shapes of others are used.
        pieces = [tf.fill(shape, tf.reshape(own, [-1])[0]) for shape in shapes]
        pieces[self.place] = own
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
        """If rank 0 alone has loaded a file, the owners need its state before it releases that."""
        slots = replicated([slot for slot, _ in self._held(model.optimizer)])
        checksum = 0
        for slot in slots:
            checksum = fingerprint(first_copy(slot), checksum, is_thorough=True)
        found = self._group.all_gather_stacked(
            np.array([len(slots), checksum]), "fit: compare optimizer state"
        )
        if (found != found[0]).any():
            with model.distribute_strategy.scope():
                build_optimizer(model)
            self._runner.initial_values.broadcast([slot for slot, _ in self._held(model.optimizer)])

    @contextlib.contextmanager
    def gathered(self, optimizer: keras.optimizers.Optimizer | None) -> Iterator[None]:
        with OnDemandState([slot for slot, _ in self._held(optimizer)], self._group).readable():
            yield


def _unsharded(variables: Sequence[tf.Variable]) -> list[tf.Variable]:
    return [variable for variable in variables if not placement_of(variable).is_sharded]


def _layer_groups(variables: Sequence[tf.Variable]) -> list[list[tf.Variable]]:
    """Groups the model's variables that share an owner: each matrix, with the vectors that follow
    it in its layer.
    """
    call = current_call()
    found = list[list[tf.Variable]]()
    last = dict[str, list[tf.Variable]]()
    # An optimizer may have only some of the variables, and another one the rest.
    for variable in call.model.trainable_variables if call else ():
        layer = variable_path(variable).rpartition("/")[0]
        if len(variable.shape) > 1 or layer not in last:
            last[layer] = []
            found.append(last[layer])
        last[layer].append(unwrap(variable))
    known = {id(variable) for together in found for variable in together}
    return [*found, *([variable] for variable in variables if id(variable) not in known)]


def _can_split(variable: tf.Variable, ranks: int) -> bool:
    """Whether there is a row for each rank, and the running model's optimizer is elementwise."""
    call = current_call()
    # Eagerly, some of Keras's assignments compare shapes.
    if call is None or call.model.run_eagerly:
        return False
    inner = () if KERAS_3 or call.model.optimizer is None else leaves(call.model.optimizer)
    if any(isinstance(each, keras.optimizers.SGD) and not each.momentum for each in inner):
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
