"""Who has a variable's values."""

from collections.abc import Collection, Sequence
from typing import Any

import numpy as np

from tfdist._compat.variables import copies, fill, first_copy
from tfdist.comm.process_group import ProcessGroup


class Placement:
    """How a variable's values are spread over the ranks, and so saved, and given back to any number: here, all have the same."""

    key = "v"  # how a checkpoint names arrays of this kind

    def save(self, variable: Any, group: ProcessGroup) -> np.ndarray:
        """The variable's values, the same on all ranks, which must all call it."""
        return np.asarray((variable if hasattr(variable, "numpy") else variable.read_value()).numpy())

    def restore(self, variable: Any, saved: np.ndarray, group: ProcessGroup) -> None:
        """Gives this rank its values of what `save` returned, on whatever number of ranks."""
        variable.assign(saved)


class _Parts(Placement):
    key = "own"

    def save(self, variable: Any, group: ProcessGroup) -> np.ndarray:
        return group.all_gather_stacked(first_copy(variable).numpy())

    def restore(self, variable: Any, saved: np.ndarray, group: ProcessGroup) -> None:
        variable.assign(saved[group.rank :: group.size].sum(0).astype(variable.dtype.as_numpy_dtype))


class _Each(_Parts):
    key = "each"

    def restore(self, variable: Any, saved: np.ndarray, group: ProcessGroup) -> None:
        mine = saved[group.rank] if len(saved) == group.size else saved.mean(0)
        variable.assign(mine.astype(variable.dtype.as_numpy_dtype))


class Owned(Placement):
    """One rank has the values, or one of each host, of which `owner` is the first; the others keep none."""

    def __init__(self, owner: int, *, is_mine: bool) -> None:
        self._owner = owner
        self.is_whole = is_mine  # whether this rank has all values

    def save(self, variable: Any, group: Any) -> np.ndarray:
        shape = tuple(variable.shape)
        group.barrier(lambda: f"save what rank {self._owner} keeps for a weight of {shape}; within `fit`, all ranks must save")
        has_it = group.rank == self._owner
        value = first_copy(variable).numpy() if has_it else np.zeros(variable.shape, variable.dtype.as_numpy_dtype)
        return np.asarray(group.broadcast_array(value, self._owner))

    def restore(self, variable: Any, saved: np.ndarray, group: ProcessGroup) -> None:
        if self.is_whole:
            variable.assign(saved)


class OwnRows(Owned):
    """Each rank has some of the rows; those of the holders, one after the other, are all."""

    def __init__(self, rows: slice, holders: Sequence[int]) -> None:
        self._rows, self._holders, self.is_whole = rows, holders, False

    def save(self, variable: Any, group: Any) -> np.ndarray:
        group.barrier(
            lambda: f"save rows that each rank keeps for a weight of {tuple(variable.shape)}; within `fit`, all ranks must save"
        )
        return np.concatenate([group.broadcast_rows(first_copy(variable).numpy(), holder) for holder in self._holders])

    def restore(self, variable: Any, saved: np.ndarray, group: ProcessGroup) -> None:
        for copy in copies(variable):
            fill(copy, saved[self._rows])


REPLICATED = Placement()
"""All ranks have the same values: weights, and most of what optimizers keep."""
ACCUMULATED = Placement()
"""Each rank has its own until the next update, when all begin anew: gradients that are added up. Nothing is saved in between."""
PARTIAL = _Parts()
"""Each rank has its own, and their sum is what counts: what `DGC` has not sent. Fewer ranks go on with the sums of several."""
PER_RANK = _Each()
"""Each rank has its own, of which any would do: what optimizers keep while ranks step apart. Other ranks go on with the mean."""


def saved_by(keys: Collection[str], index: int) -> tuple[str, Placement]:
    """How the values of a variable were spread when a checkpoint was written, and their name there."""
    return next((f"{kind.key}{index}", kind) for kind in (REPLICATED, PARTIAL, PER_RANK) if f"{kind.key}{index}" in keys)


def placement_of(variable: Any) -> Placement:
    """How a variable's values are spread; `REPLICATED` unless `own` said otherwise."""
    return getattr(variable, "tfdist_placement", REPLICATED)


def set_placement(variables: list[Any], ownership: Placement) -> None:
    for variable in variables:
        variable.tfdist_placement = ownership
