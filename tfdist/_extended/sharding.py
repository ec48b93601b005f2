"""Variables of which each is updated by one rank, which alone keeps what its optimizer needs for it."""

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import tensorflow as tf
from tensorflow.python.distribute import cross_device_ops, distribute_utils

from tfdist._extended.all_ranks import AllRanks
from tfdist._extended.sums.shapes import set_gradient_shapes
from tfdist._keras.optimizers.kinds import is_elementwise
from tfdist._keras.optimizers.nested import nested
from tfdist._keras.optimizers.sharded import shard
from tfdist._keras.optimizers.slots import slots_of
from tfdist._keras.running.calls import current_call
from tfdist._keras.state.ownership import own, Owned, ownership_of, OwnRows, SAME
from tfdist._keras.variables import copies, fill, first_copy, hide_rows, unwrap, variable_path
from tfdist.plans.deal import deal
from tfdist.topology import Topology

_ROWS = -1


class Sharding:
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

    def __init__(self, ranks: AllRanks, groups: Sequence[Sequence[int]]) -> None:
        mine = next(list(group) for group in groups if ranks.rank in group)
        self._ranks, self._first, self._copies = ranks, list(groups[0]), len(groups)
        self.place = mine.index(ranks.rank)

    def owners(self, variables: Sequence[Any]) -> list[int]:
        """The place of the rank that updates each variable; -1 where each updates some rows."""
        if any(not hasattr(variable, "tfdist_owner") for variable in variables):
            self._deal(variables)
        return [variable.tfdist_owner for variable in variables]

    def _deal(self, variables: Sequence[Any]) -> None:
        parts = _kept_together(variables)
        most_bytes = sum(_size_bytes(each) for part in parts for each in part) / len(self._first)
        for variable in [part[0] for part in parts if _size_bytes(part[0]) > most_bytes and _can_be_cut(part[0], len(self._first))]:
            variable.tfdist_owner = _ROWS
        parts = [[each for each in part if getattr(each, "tfdist_owner", None) != _ROWS] for part in parts]
        owners = [next((each.tfdist_owner for each in part if hasattr(each, "tfdist_owner")), None) for part in parts]
        new = [part for part, owner in zip(parts, owners, strict=True) if owner is None]
        dealt = iter(deal([sum(map(_size_bytes, part)) for part in new], len(self._first)))
        for part, owner in zip(parts, owners, strict=True):
            owner = next(dealt) if owner is None else owner
            for variable in part:
                variable.tfdist_owner = owner

    def _rows(self, variable: Any) -> list[slice]:
        """The rows that each rank updates."""
        rows, places = variable.shape[0], len(self._first)
        return [slice(rows * place // places, rows * (place + 1) // places) for place in range(places)]

    def sum_to_owners(self, pairs: Sequence[Any]) -> list[Any]:
        """Sums gradients; None for those of variables that other ranks update."""
        set_gradient_shapes(pairs)
        values, places, own = list[Any](), list[int](), list[int]()
        for (gradient, to), owner in zip(pairs, self.owners([to for _, to in pairs]), strict=True):
            pieces, of_pieces = [gradient], [owner]
            if owner == _ROWS:  # all its new values are sent anyway, whatever rows of it were looked up
                whole = _each_copy(gradient, tf.convert_to_tensor)
                pieces = [_each_copy(whole, lambda copy, rows=rows: copy[rows]) for rows in self._rows(to)]
                of_pieces = list(range(len(pieces)))
            own.append(len(values) + (self.place if owner == _ROWS else 0))
            values += pieces
            places += of_pieces
        totals = self._ranks.sum(values, "gradients", places)
        return [
            None if totals[index] is None else cross_device_ops.simple_broadcast(totals[index], to, always_mirrored=True)
            for index, (_, to) in zip(own, pairs, strict=True)
        ]

    def sum_over_owners(self, value: Any) -> Any:
        """Adds up one number of each owner."""
        return self._ranks.sum_local([[value]], "exact")[0] / self._copies

    def mine(self, pairs: Sequence[Any]) -> list[Any]:
        """Those pairs of a gradient and a variable that this rank updates, with its rows of a gradient."""
        owners, found = self.owners([variable for _, variable in pairs]), []
        for (gradient, variable), owner in zip(pairs, owners, strict=True):
            if owner == _ROWS:
                rows = self._rows(variable)[self.place]
                gradient = _each_copy(gradient, lambda copy, rows=rows, variable=variable: _take(copy, rows, variable.shape[0]))
            if owner in (_ROWS, self.place):
                found.append((gradient, variable))
        return found

    def keep_own_rows(self, variables: Sequence[Any]) -> None:
        """Lets variables of which each rank updates some rows have just these, until `hand_out`."""
        for variable, owner in zip(variables, self.owners(variables), strict=True):
            for copy in copies(variable) if owner == _ROWS else ():
                with tf.device(copy.device):
                    fill(copy, copy.read_value()[self._rows(variable)[self.place]])

    def hand_out(self, variables: Sequence[Any]) -> None:
        """Gives all ranks the new values of variables, each from the rank that has updated it."""
        values, places, parts = list[Any](), list[int](), list[slice]()
        for variable, owner in zip(variables, self.owners(variables), strict=True):
            pieces = [first_copy(variable).read_value()] if owner != _ROWS else self._pieces(variable)
            parts.append(slice(len(values), len(values) + len(pieces)))
            places += [owner] if owner != _ROWS else range(len(pieces))
            values += pieces
        found = self._ranks.from_owners(values, places)
        for variable, part in zip(variables, parts, strict=True):
            is_cut = part.stop - part.start > 1
            for copy in copies(variable) if is_cut or places[part.start] != self.place else ():
                with tf.device(copy.device):
                    fill(copy, tf.concat(found[part], 0)) if is_cut else copy.assign(found[part.start])

    def _pieces(self, variable: Any) -> list[Any]:
        """The rows of each rank, of which this one has its own."""
        shapes = [[rows.stop - rows.start, *variable.shape[1:]] for rows in self._rows(variable)]
        own = tf.ensure_shape(hide_rows(first_copy(variable).read_value()), shapes[self.place])
        pieces = [tf.fill(shape, tf.reshape(own, [-1])[0]) for shape in shapes]  # only the shapes of others are used
        pieces[self.place] = own
        return pieces

    # What optimizers keep ----------------------------------------------------------------------------------------------------

    def prepare(self, optimizer: Any, *, trains: bool) -> None:
        """Before a method of a model: lets an optimizer that trains update on each rank what is given to it."""
        if trains:
            shard(optimizer)
            self.release(optimizer)

    def release(self, optimizer: Any) -> None:
        """Keeps an optimizer's slots where they are needed."""
        for held, variable in self._held(optimizer):
            self._release(held, variable)

    def release_slot(self, slot: Any) -> None:
        """Keeps one of them where it is needed."""
        self._release(slot, slot.tfdist_slot_of)

    def _held(self, optimizer: Any) -> list[tuple[Any, Any]]:
        """What is not the same on all ranks in `fit`, each with the variable that it is for."""
        found = [(slot, variable) for each in nested(optimizer) for slot, variable in slots_of(each)]
        return list({id(slot): (slot, variable) for slot, variable in found}.values())

    def _release(self, held: Any, variable: Any) -> None:
        """Keeps a slot of a variable, or the variable itself, where it is needed."""
        if isinstance(ownership_of(held), Owned):
            return
        (owner,) = self.owners([variable])
        rows = self._rows(held)[self.place] if owner == _ROWS else slice(None if owner == self.place else 0)
        for copy in copies(held) if rows != slice(None) and held.shape.rank else ():
            fill(copy, copy.read_value()[rows])
        is_mine = owner == self.place
        own([held], OwnRows(rows, self._first) if owner == _ROWS else Owned(self._first[owner], is_mine=is_mine))

    def gather(self, optimizer: Any) -> None:
        """Gives all ranks all slots, so that any of them may save the model; all must call it."""
        self._gather(held for held, _ in self._held(optimizer))

    def _gather(self, variables: Iterable[Any]) -> None:
        for variable in variables:
            if isinstance(ownership_of(variable), Owned):
                kept = ownership_of(variable).save(variable, self._ranks)
                own([variable], SAME)
                for copy in copies(variable):
                    fill(copy, kept)

    @contextlib.contextmanager
    def whole(self, optimizer: Any) -> Iterator[None]:
        """Does so for as long as a model is saved within `fit`."""
        is_within = any(isinstance(ownership_of(held), Owned) for held, _ in self._held(optimizer))
        if is_within:
            self.gather(optimizer)
        try:
            yield
        finally:
            if is_within:  # also if the disk is full: the next step updates a part of them only
                self.release(optimizer)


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
    has_rows = len(variable.shape) > 1 and variable.shape[0] >= ranks
    return is_known and has_rows and is_elementwise(call.model.optimizer)  # type: ignore[union-attr]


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
    return hide_rows(gradient)


def groups_of_owners(topology: Topology, shard_optimizer: bool | str) -> list[tuple[int, ...]]:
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


def check_sharding(*, compression: Any, elastic: bool, pipelined: int, sync: Any) -> None:
    """Refuses what needs all slots, or all gradients, on each rank."""
    given = {"compression": compression, "elastic": elastic, "pipelined": pipelined, "sync": sync}
    refused = {name: value for name, value in given.items() if value and value != "none"}
    if refused:
        raise ValueError(
            "With `shard_optimizer`, each rank alone has what an optimizer keeps for a part of the variables: others cannot go on "
            f"without it, nor step apart, and gradients are not compressed. Received: {refused}."
        )
