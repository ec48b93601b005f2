"""Variables of which each is updated by one rank, which alone keeps what its optimizer needs for it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf
from tensorflow.python.distribute import distribute_utils

from tfdist._compat.calls import Call, current_call
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.capabilities import is_elementwise
from tfdist._compat.optimizers.slots import check_slots
from tfdist._compat.variables import copies, fill, first_copy, hide_batch_size, unwrap, variable_path
from tfdist.cluster.topology import Topology
from tfdist.comm.tensors import Gradient
from tfdist.compatibility import Feature, Features
from tfdist.plans.deal import deal
from tfdist.sharding.optimizer_hooks import shard
from tfdist.step.components import Pairs, Reduce
from tfdist.step.partition import PartitionedUpdater, SPLIT_BY_ROWS


class OptimizerSharding(PartitionedUpdater):
    """Deals out the variables of a model over the ranks.

    ```
    a step       gradients are summed where their variables are updated       as many bytes as an all-reduce
                 each rank updates its variables                              its optimizer sees whole variables
                 all get the new values
    after `fit`  all ranks get all slots                                      any of them can save the model
    ```

    Of a variable that is larger than a rank's fair share, each rank has some rows, if the optimizer looks at each number alone.

    Over the ranks of each group, all variables are dealt out alike; owners are numbered by their `place` in it.

    Reference:
        Rajbhandari et al. 2019, arXiv 1910.02054, section 5.1. There each rank has a part of all numbers; here it has whole
        variables, so that an optimizer may look at their norms, or multiply them as matrices.
    """

    @property
    def features(self) -> Features:
        return {Feature.SHARDING: True}

    def owners(self, variables: Sequence[Any]) -> list[int]:
        """The place of the rank that updates each variable; -1 where each updates some rows."""
        if any(not hasattr(variable, "tfdist_owner") for variable in variables):
            self._deal(variables)
        return [variable.tfdist_owner for variable in variables]

    def _deal(self, variables: Sequence[Any]) -> None:
        parts = _kept_together(variables)
        most_bytes = sum(_size_bytes(each) for part in parts for each in part) / len(self._first)
        for variable in [part[0] for part in parts if _size_bytes(part[0]) > most_bytes and _can_be_cut(part[0], len(self._first))]:
            variable.tfdist_owner = SPLIT_BY_ROWS
        parts = [[each for each in part if getattr(each, "tfdist_owner", None) != SPLIT_BY_ROWS] for part in parts]
        owners = [next((each.tfdist_owner for each in part if hasattr(each, "tfdist_owner")), None) for part in parts]
        new = [part for part, owner in zip(parts, owners, strict=True) if owner is None]
        dealt = iter(deal([sum(map(_size_bytes, part)) for part in new], len(self._first)))
        for part, owner in zip(parts, owners, strict=True):
            owner = next(dealt) if owner is None else owner
            for variable in part:
                variable.tfdist_owner = owner

    def reduce(self, pairs: Pairs, reduce: Reduce) -> list[Gradient | None]:
        values, places, own = list[Any](), list[int](), list[int]()
        for (gradient, to), owner in zip(pairs, self.owners([to for _, to in pairs]), strict=True):
            pieces, of_pieces = [gradient], [owner]
            if owner == SPLIT_BY_ROWS:  # all its new values are sent anyway, whatever rows of it were looked up
                whole = _each_copy(gradient, tf.convert_to_tensor)
                pieces = [_each_copy(whole, lambda copy, rows=rows: copy[rows]) for rows in self._rows(to)]
                of_pieces = list(range(len(pieces)))
            own.append(len(values) + (self.place if owner == SPLIT_BY_ROWS else 0))
            values += pieces
            places += of_pieces
        totals = reduce(values, places)
        return [totals[index] for index in own]

    def select(self, optimizer: keras.optimizers.Optimizer, pairs: Pairs) -> Pairs:
        """The pairs that this rank updates; a variable that is split by rows has only this rank's until `publish`."""
        with tf.init_scope():
            check_slots(optimizer)
            self.release(optimizer)
        owners, found = self.owners([variable for _, variable in pairs]), []
        for (gradient, variable), owner in zip(pairs, owners, strict=True):
            if owner == SPLIT_BY_ROWS:
                rows = self._rows(variable)[self.place]
                gradient = _each_copy(gradient, lambda copy, rows=rows, variable=variable: _take(copy, rows, variable.shape[0]))
            if owner in (SPLIT_BY_ROWS, self.place):
                found.append((gradient, variable))
        self._keep_own_rows([variable for _, variable in pairs])
        return found

    def _keep_own_rows(self, variables: Sequence[Any]) -> None:
        """Lets variables of which each rank updates some rows have just these, until `publish`."""
        for variable, owner in zip(variables, self.owners(variables), strict=True):
            for copy in copies(variable) if owner == SPLIT_BY_ROWS else ():
                with tf.device(copy.device):
                    fill(copy, copy.read_value()[self._rows(variable)[self.place]])

    def publish(self, variables: Sequence[Any]) -> None:
        """Gives all ranks the new values of variables, each from the rank that has updated it."""
        values, places, parts = list[Any](), list[int](), list[slice]()
        for variable, owner in zip(variables, self.owners(variables), strict=True):
            pieces = [first_copy(variable).read_value()] if owner != SPLIT_BY_ROWS else self._pieces(variable)
            parts.append(slice(len(values), len(values) + len(pieces)))
            places += [owner] if owner != SPLIT_BY_ROWS else range(len(pieces))
            values += pieces
        found = self._group.broadcast_from(values, places)
        for variable, part in zip(variables, parts, strict=True):
            is_cut = part.stop - part.start > 1
            for copy in copies(variable) if is_cut or places[part.start] != self.place else ():
                with tf.device(copy.device):
                    fill(copy, tf.concat(found[part], 0)) if is_cut else copy.assign(found[part.start])

    def _pieces(self, variable: Any) -> list[Any]:
        """The rows of each rank, of which this one has its own."""
        shapes = [[rows.stop - rows.start, *variable.shape[1:]] for rows in self._rows(variable)]
        own = tf.ensure_shape(hide_batch_size(first_copy(variable).read_value()), shapes[self.place])
        pieces = [tf.fill(shape, tf.reshape(own, [-1])[0]) for shape in shapes]  # only the shapes of others are used
        pieces[self.place] = own
        return pieces

    def on_call_begin(self, call: Call, *, trains: bool) -> None:
        if trains:
            shard(call.model.optimizer)
            self.release(call.model.optimizer)


def _kept_together(variables: Sequence[Any]) -> list[list[Any]]:
    """All variables of a model: each matrix, with the vectors of its layer that come after it, such as its bias."""
    call, found, last = current_call(), list[list[Any]](), dict[str, list[Any]]()
    # An optimizer may have a part of the variables only, and another one the rest.
    for variable in call.model.trainable_variables if call else ():
        layer = variable_path(variable).rpartition("/")[0]
        if len(variable.shape) > 1 or layer not in last:
            last[layer] = []
            found.append(last[layer])
        last[layer].append(unwrap(variable))
    known = {id(variable) for together in found for variable in together}
    return [*found, *([variable] for variable in variables if id(variable) not in known)]


def _can_be_cut(variable: Any, ranks: int) -> bool:
    """Whether there are rows for all ranks, and the model that runs has an optimizer that may see some of them only."""
    call = current_call()
    is_known = call is not None and not call.model.run_eagerly  # eagerly, some of Keras's assignments compare shapes
    has_samples = len(variable.shape) > 1 and variable.shape[0] >= ranks
    return is_known and has_samples and is_elementwise(call.model.optimizer)  # type: ignore[union-attr]


def _size_bytes(variable: Any) -> int:
    return int(variable.shape.num_elements() * variable.dtype.size)


def _each_copy(value: Any, change: Any) -> Any:
    """Changes a tensor, or each device's copy of it."""
    if isinstance(value, tf.distribute.DistributedValues):
        return distribute_utils.regroup(tuple(change(copy) for copy in value.values))
    return change(value)


def _take(gradient: Any, rows: slice, all_rows: int) -> Any:
    """Some rows of a gradient that has all of them, or has been cut before."""
    if isinstance(gradient, tf.IndexedSlices):
        places = gradient.indices - rows.start
        is_there = (places >= 0) & (places < rows.stop - rows.start)
        # What is in no segment is left out.
        gradient = tf.math.unsorted_segment_sum(gradient.values, tf.where(is_there, places, -1), rows.stop - rows.start)
    elif gradient.shape[0] == all_rows:
        gradient = gradient[rows]
    return hide_batch_size(gradient)


def shard_groups(topology: Topology, shard_optimizer: bool | str) -> list[tuple[int, ...]]:
    """The groups of ranks over which variables are dealt out; none if each rank updates all."""
    if shard_optimizer not in (True, False, "hosts"):
        raise ValueError(f"`shard_optimizer` must be one of [True, False, 'hosts']. Received: shard_optimizer={shard_optimizer!r}.")
    if shard_optimizer != "hosts":
        return [tuple(range(topology.size))] if shard_optimizer and topology.size > 1 else []
    if not topology.is_even:
        raise ValueError(
            f"With shard_optimizer='hosts', each host has owners of all variables, and as many processes. Received: {topology}."
        )
    return topology.groups if topology.size > topology.num_hosts else []
