"""Placements: how a variable's values are distributed over ranks."""

from collections.abc import Callable, Collection, Iterator, Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.variable_info import VariableInfo
from tfdist._compat.variables import all_copies, copies, fill, first_copy, unwrap
from tfdist.comm.process_group import ProcessGroup
from tfdist.errors import CheckpointError
from tfdist.plans.shards import split_rows
from tfdist.state.chunks import chunk_indices, Index, read_chunk, view_of, write_chunk
from tfdist.state.offload import offload, storage_of


class Placement:
    """Says which values of a variable this rank holds.

    This base class is for replicated variables.
    """

    key = "v"  # the prefix of its arrays in a checkpoint
    is_sharded = False  # whether `shard_weights` keeps its values, and the variable itself is empty

    def save(self, variable: tf.Variable, group: ProcessGroup) -> np.ndarray:
        """Returns the value of a replicated variable, aggregated over this rank's devices."""
        return np.asarray(
            (variable if hasattr(variable, "numpy") else variable.read_value()).numpy()
        )

    def buffers(self, variable: tf.Variable) -> list[tf.Variable]:
        """Returns the variables of this rank that hold its values, for snapshots."""
        return all_copies(variable)

    def other_buffers(self) -> list[tf.Variable]:
        """Returns the variables that a step uses in place of the variable's own copies."""
        return []

    def snapshot(self) -> Callable[[], None] | None:
        """Returns a function that restores what this rank holds; None if `buffers` suffice."""
        return None

    def local_range(self, variable: tf.Variable) -> range:
        """Returns which elements of the flattened variable this rank holds.

        Ranks' ranges cover it, and are equal or disjoint.
        """
        return range(variable.shape.num_elements())

    def read_local(self, variable: tf.Variable) -> tf.Tensor:
        """Returns the elements of `local_range` in any shape, without a copy.

        All ranks call it, and `write_local`, for the same variables in order.
        """
        return view_of(first_copy(variable))

    def write_local(self, variable: tf.Variable, values: np.ndarray) -> None:
        """Assigns the elements of `local_range` from a flat array."""
        variable.assign(values.reshape(variable.shape))


class _Partial(Placement):
    key = "own"


class _PerRank(_Partial):
    key = "each"


class Owned(Placement):
    """The placement of a variable that only the rank `owner` holds; it is empty on the others.

    One rank of each other host may hold the variable too.
    """

    # Gets the whole values, while other ranks are ready to send them.
    fetch: Callable[[], tf.Variable] | None = None
    is_by_host = True  # with the key of `PER_RANK`: whether values differ by host, or by pipeline

    def __init__(self, owner: int, *, is_mine: bool) -> None:
        self._holders: Sequence[int] = [owner]
        self.is_whole = is_mine  # whether this rank has all values

    def gather_into(
        self, variable: tf.Variable, group: ProcessGroup, targets: Sequence[tf.Variable]
    ) -> None:
        """Writes the whole values to some variables, which may be its own copies.

        Optimizer state that a GPU lacks stays in host memory, since all of it may not fit there.

        This is a collective: every rank must call it.
        """
        for number, (index, chunk) in enumerate(self._chunks(variable, group)):
            for target in targets:
                if number == 0 and view_of(target).shape != variable.shape:
                    _allocate(target, variable)
                write_chunk(target, index, chunk)
        # A process needs the values only once in host memory, however many GPUs it has.
        on_host = [target for target in targets if storage_of(target) is not target]
        for target in on_host[1:]:
            target.assign(view_of(on_host[0]))

    def mark_per_host(self) -> None:
        """Notes that the owners on different hosts have different values from now on."""
        self.key = PER_RANK.key

    def equalize_hosts(self, variable: tf.Variable, group: ProcessGroup) -> None:
        """Replicates the first host's values. This is a collective: every rank must call it."""
        self.gather_into(variable, group, copies(variable))
        set_placement([variable], REPLICATED)

    def _chunks(
        self, variable: tf.Variable, group: ProcessGroup
    ) -> Iterator[tuple[Index, np.ndarray]]:
        shape = tuple(variable.shape)
        local = self.read_local(variable)
        group.barrier(
            lambda: (
                f"save the state of ranks {self._holders} for a weight of {shape}; within `fit`, "
                "all ranks must save"
            )
        )
        if not shape:
            yield (), group.broadcast_array(read_chunk(local, ()), self._holders[0])
            return
        for holder, rows in zip(
            self._holders, split_rows(shape[0], len(self._holders)), strict=True
        ):
            like = np.broadcast_to(np.zeros((), variable.dtype.as_numpy_dtype), shape)[rows]
            for index in chunk_indices(like.shape, like.itemsize):
                chunk = group.broadcast_array(
                    read_chunk(local, index) if holder == group.rank else like[index], holder
                )
                yield (
                    (slice(rows.start + index[0].start, rows.start + index[0].stop), *index[1:]),
                    chunk,
                )

    def local_range(self, variable: tf.Variable) -> range:
        return super().local_range(variable) if self.is_whole else range(0)

    def write_local(self, variable: tf.Variable, values: np.ndarray) -> None:
        if self.is_whole:
            super().write_local(variable, values)


class OwnRows(Owned):
    """The placement of a variable whose rows are divided among the ranks `holders`, in order."""

    def __init__(self, rows: slice, holders: Sequence[int]) -> None:
        self._rows = rows
        self._holders = holders
        self.is_whole = False

    def local_range(self, variable: tf.Variable) -> range:
        width = variable.shape[1:].num_elements()
        return range(self._rows.start * width, self._rows.stop * width)

    def write_local(self, variable: tf.Variable, values: np.ndarray) -> None:
        for copy in copies(variable):
            fill(copy, values.reshape(-1, *variable.shape[1:]))


REPLICATED = Placement()  # equal on all ranks: weights, and most optimizer state
ACCUMULATED = Placement()  # accumulated gradients, which differ by rank until the next update
# The sum over ranks counts, as for the residuals of `DGC`; fewer ranks resume with partial sums.
PARTIAL = _Partial()
# Any rank's would do, as for optimizer state in local steps; another number of ranks resumes with
# the mean.
PER_RANK = _PerRank()


def _allocate(copy: tf.Variable, variable: tf.Variable) -> None:
    """Gives a copy that has only some rows the full shape of its variable."""
    if "GPU" in copy.device and VariableInfo(variable).slot_of is not None:
        with tf.device("CPU:0"):
            offload([copy], tf.zeros(variable.shape, variable.dtype))
    else:
        with tf.device(copy.device):
            fill(copy, tf.zeros(variable.shape, variable.dtype))


def saved_by(keys: Collection[str], index: int) -> tuple[str, Placement]:
    """Returns the key of a variable in a checkpoint, and its placement when it was saved."""
    for kind in (REPLICATED, PARTIAL, PER_RANK):
        if f"{kind.key}{index}" in keys:
            return f"{kind.key}{index}", kind
    message = (
        "The checkpoint has fewer variables than the model and its optimizer: use the same ones, "
        "or another directory."
    )
    raise CheckpointError(message, missing_variable=index)


def placement_of(variable: tf.Variable) -> Placement:
    """Returns a variable's placement; `REPLICATED` unless `set_placement` has changed it."""
    return getattr(variable, "tfdist_placement", REPLICATED)


def is_sharded(variable: tf.Variable) -> bool:
    """Returns whether `shard_weights` keeps the values of a Keras or TensorFlow variable."""
    return placement_of(unwrap(variable)).is_sharded


def set_placement(variables: list[tf.Variable], placement: Placement) -> None:
    """Sets the placement of variables."""
    for variable in variables:
        variable.tfdist_placement = placement
