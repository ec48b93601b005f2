"""The ranks of a `HierarchicalStrategy`."""

import contextlib
import json
from collections.abc import Callable, Sequence
from typing import Any, Literal

import numpy as np
import tensorflow as tf
from tensorflow.python.distribute import cross_device_utils, distribute_utils, values_util

from tfdist._extended.datasets.chain import facts_of, static_batch_size
from tfdist._extended.kept_by_model import KeptByModel
from tfdist._extended.step.batch_part import BatchPart
from tfdist._extended.step.notices import Notices
from tfdist._extended.step.step import Step
from tfdist._extended.sums.gradients import gather_strings, merge_duplicates, scale, zero_without_rows
from tfdist._extended.sums.noise_scale import NoiseScaleMeter
from tfdist._extended.sums.samples import gather_samples, Samples
from tfdist._keras.running.calls import is_trained_on
from tfdist.agreement import RankMismatchError
from tfdist.collectives.executor import create_own_executor, Executor
from tfdist.collectives.kept import Kept
from tfdist.collectives.step_clock import StepClock
from tfdist.collectives.sums.bucket_sum import sum_copies
from tfdist.communicators.control import Control
from tfdist.dataflow.dependence import Dependence
from tfdist.dataflow.operations import label
from tfdist.inputs.differences import NUMBER_BITS, reason_of
from tfdist.ranks.ranks import Ranks
from tfdist.ranks.world import World

Purpose = Literal["gradients", "exact"]
"""What a sum is for: gradients may be compressed between hosts, statistics and metrics must not."""


class AllRanks(Ranks):
    """Sums, gathers and agrees over all devices of all ranks: by `control` between steps, by `executor` within.

    Attributes:
        step: The call of `Strategy.run` that is being traced, or runs; None outside.
        noise_scale_meter: Measures sums of gradients; None for nothing.
        dataset: The user's dataset that was begun last; None if none was.
        everyone: Who is there.
        has_constants: Whether a graph was built with the numbers of `world`.
        first_stream: The first of the streams of random numbers that this rank's replicas draw; it stays where ranks change.
        kept: What compressed sums keep from step to step.
        are_stages: Whether `fit` trains pipelines that go over several ranks.
    """

    def __init__(self, world: World, control: Control, executor: Executor) -> None:
        self.has_constants = self.are_stages = False
        self._control, self._everyones_executor, self._own_executor = control, executor, create_own_executor()
        self.step: Step | None = None
        self.noise_scale_meter: NoiseScaleMeter | None = None
        self.dataset: Any = None
        self.kept, self._notices = KeptByModel(), Notices()
        with tf.device("CPU:0"):
            self._read = tf.Variable(0, dtype=tf.int64, trainable=False, name="tfdist_read")
            self._parts = tf.Variable([*world.parts, world.num_replicas], dtype=tf.int64, trainable=False, name="tfdist_parts")
        self.everyone, self.first_stream = world, world.first_replica

    @property
    def is_apart(self) -> bool:
        """Whether this rank takes the step that is being traced as if there was no other."""
        return self.step is not None and self.step.is_apart

    @property
    def now(self) -> World:
        """The same as `world`, for what may be built into a graph of ranks that change."""
        return self.everyone.alone if self.is_apart else self.everyone

    @property
    def _executor(self) -> Executor:
        return self._own_executor if self.is_apart else self._everyones_executor

    @property
    def world(self) -> World:
        self.has_constants |= not tf.executing_eagerly() and not self.is_apart
        return self.now

    def change(self, world: World) -> None:
        """Goes by other ranks from now on."""
        self.everyone = world
        self._parts.assign([*world.parts, world.num_replicas])

    def parts(self) -> tuple[list[Any], Any]:
        """The parts of a batch that this rank's replicas have, out of how many; where ranks may change, as tensors."""
        if not self.everyone.is_elastic:
            return list(self.now.parts), self.now.num_replicas
        *parts, num_replicas = tf.unstack(self._parts.read_value())
        return parts, num_replicas

    def reads_whole_batches(self, call: Any) -> bool:
        """Whether each rank reads all rows in a Keras method.

        Where ranks may go, those that are left have the rows of the others; and the stages of a pipeline see all of its rows.
        """
        return (self.everyone.is_elastic and call is not None) or (self.are_stages and is_trained_on(call))

    def meet(self, purpose: Callable[[], str], value: Any = 0) -> Any:
        """Waits for all ranks; returns the sum of their values. See `Executor.meet`."""
        return self._executor.meet(purpose, value)

    def longest(self, length: Any, purpose: str = "pad batches to the longest row") -> Any:
        """The greatest of all ranks' lengths."""
        return self._executor.meet(lambda: purpose, length, greatest=True)

    def meet_for_step(self, purpose: Callable[[], str], rows: Any) -> Any:
        """The same, where each rank has read its part of a batch: the marks of what they read must be equal."""
        read = self._read.read_value()
        with tf.control_dependencies([read]):
            self._read.assign(-tf.abs(read))  # it was compared
        return self._executor.meet(purpose, rows, tf.maximum(read, 0))

    def meet_after_steps(self, purpose: Callable[[], str], rows: int) -> float:
        """Waits for all ranks, which have taken steps apart; returns which part of the rows of these steps this one had.

        The marks of what they read last must be equal.
        """
        total = int(self._everyones_executor.meet(purpose, rows, abs(int(self._read.numpy()))))
        return rows / total if total else 1 / self.everyone.size

    def facts_of_data(self) -> str:
        """What is known of the dataset that was begun last, as JSON."""
        return json.dumps(facts_of(self.dataset) if self.dataset is not None else {})

    def note_read(self, mark: Any) -> None:
        """Keeps, until the next step, the mark of what was read."""
        tf.raw_ops.AssignVariableOp(resource=self._read.handle, value=mark)  # `assign` takes four times as long, in each step

    def mismatch_in(self, message: str) -> RankMismatchError | None:
        """The error that is told in a message of TensorFlow's."""
        found = self._everyones_executor.mismatch
        return found if found is not None and str(found) in message else None

    def explain_failure(self, message: str) -> str:
        """What went wrong where this rank read data, and where that was, in the first line: others see no more."""
        number = abs(int(self._read.numpy())) % 2**NUMBER_BITS
        rows = static_batch_size(self.dataset) if self.dataset is not None else None
        which = f" (rows {number * rows} to {(number + 1) * rows - 1})" if rows else ""
        return f"Rank {self.rank} cannot read batch {number + 1} of its dataset{which}: {reason_of(message)}\n{message}"

    # Sums --------------------------------------------------------------------------------------------------------------------

    def sum(
        self, values: list[Any], purpose: Purpose, owners: Sequence[int] | None = None, riders: Sequence[list[Any]] = ()
    ) -> list[Any]:
        """The sum over all replicas of each value: what they computed, or what is the same on all.

        Riders are copies of further values, which are summed with them as they are; see `has_room_for`.
        """
        local = [self._copies(value, of_gradients=purpose == "gradients") for value in values]
        step, meter = self.step, self.noise_scale_meter
        if self._executor.sends_little:
            meter = None
        if meter is None or purpose != "gradients" or step is None or step.rows is None or not meter.is_for(local):
            return self.sum_local([*local, *riders], purpose, owners)
        measured = meter.measure(local, self.shares())
        if self._executor.compresses:  # with gradients it would hide these, or be lost
            totals, (sums,) = self.sum_local([*local, *riders], purpose), self.sum_local([measured], "exact")
        else:
            *totals, sums = self.sum_local([*local, *riders, measured], purpose)
        meter.learn(totals[: len(local)], sums, step.rows)
        return totals

    def has_room_for(self, riders: Sequence[list[Any]], values: list[Any]) -> bool:
        """Whether gradients are so few, and sent as they are, that other values can go in the same message."""
        return bool(riders) and self._executor.is_one_message([*map(self._own_copies, values), *riders])

    def sum_local(self, local: list[list[Any]], purpose: Purpose, owners: Sequence[int] | None = None) -> list[Any]:
        """Sums the copies of each value over devices and ranks: dense ones in buckets, slices with each row of a variable once."""
        step, kept = self.step, None
        if step is not None and purpose == "gradients":
            kept = step.kept = self.kept.now(step.summed_to).within(str(step.number_of_sums))
        if step is not None:
            step.note_sums([copies[0] for copies in local])
        elif self.now.has_others and tf.executing_eagerly():
            self.meet(lambda: f"sum {len(local)} values")
        dense = [index for index, copies in enumerate(local) if not isinstance(copies[0], tf.IndexedSlices)]
        values = [local[index] for index in dense]
        if owners is None:
            sums = self._executor.all_reduce(values, kept)
        else:
            sums = self._executor.to_owners(values, [owners[index] for index in dense])
        totals = dict(zip(dense, sums, strict=True))
        return [totals[index] if index in totals else self._sum_slices(copies) for index, copies in enumerate(local)]

    def _sum_slices(self, copies: list[Any]) -> Any:
        merge = merge_duplicates if self.step is None or self.step.merges_slices else lambda slices: slices
        with tf.device(copies[0].device):
            local = merge(cross_device_utils.aggregate_tensors_or_indexed_slices(copies, tf.add_n))
        if not self.now.has_others:
            return local
        rows, indices = self._executor.all_gather(local.values), self._executor.all_gather(local.indices)
        return merge(tf.IndexedSlices(rows, indices, local.dense_shape))

    def _own_copies(self, value: Any) -> list[Any]:
        # What is not distributed is the same on every replica.
        copies = value.values if isinstance(value, tf.distribute.DistributedValues) else (value,) * self.now.num_local
        return [copy if isinstance(copy, tf.IndexedSlices) else tf.convert_to_tensor(copy) for copy in copies]

    def _copies(self, value: Any, *, of_gradients: bool = True) -> list[Any]:
        copies = self._own_copies(value)
        if self.step is None or self.step.is_clean:
            return copies
        if self.step.averages and of_gradients:
            return [scale(copy, share) for copy, share in zip(copies, self.shares(), strict=False)]
        if self.step.parts is not None:
            return [zero_without_rows(copy, part) for copy, part in zip(copies, self.step.parts, strict=False)]
        return copies

    def shares(self) -> list[Any]:
        """What part of the batch's rows each replica of this rank has."""
        parts = None if self.step is None else self.step.parts
        if parts:
            return [part.share for part in parts]
        share = tf.constant(1 / self.world.num_replicas)
        label(share, Dependence(degree=1))
        return [share] * self.now.num_local

    def from_owners(self, values: list[Any], owners: Sequence[int]) -> list[Any]:
        """Each value as the rank has it that owns it."""
        return self._executor.from_owners(values, owners)

    def sum_changes(self, changes: list[Any], kept: Kept | None = None) -> list[Any]:
        """Sums values over ranks between two steps, where all have met; compressed if `kept` holds what stays behind."""
        return list(self._executor.all_reduce([[change] for change in changes], kept))

    # What optimizers and callbacks ask for -----------------------------------------------------------------------------------

    def rescale_kept(self, factor: Any) -> None:
        if self.step is not None and self.step.kept is not None:
            self.step.kept.rescale(factor)

    def without_empty(self, values: list[Any]) -> list[Any]:
        return [distribute_utils.regroup(tuple(self._copies(value))) for value in values]

    def sums_of_earlier_steps(self) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext() if self.step is None else self.step.having(is_clean=True)

    def having_share(self, share: Any) -> contextlib.AbstractContextManager[None]:
        if self.step is None:
            return contextlib.nullcontext()
        return self.step.having(parts=[BatchPart.of_share(self.world.num_replicas, share)])

    @property
    def averages(self) -> bool:
        """Whether the gradients of this step are averaged, and not summed."""
        return self.step is not None and self.step.averages

    @property
    def replica(self) -> int:
        """Which of this process's replicas is asking."""
        return int(values_util.get_current_replica_id_as_int())

    def can_communicate(self) -> bool:
        """Whether a replica may run a collective in the graph that is being traced."""
        return self.step is not None and self.step.reaches(("CondBranchFuncGraph",) if self.now.num_local == 1 else ())

    def warn(self, reason: str) -> None:
        """Warns once for each model that its step may differ from that of one process."""
        if self.step is not None and self.everyone.rank == 0:
            self._notices.warn(self.step.model, reason)

    def log_loss(self, decision: str) -> None:
        """Says once for each model how the loss of its custom step was understood."""
        if self.step is not None and self.step.averages and self.everyone.rank == 0:
            self._notices.log_loss(self.step.model, decision)

    def share_of_batch(self) -> Any:
        """What part of the batch's rows a replica has; called in the replica."""
        return self.shares()[self.replica]

    def rows_of_replica(self) -> Any:
        """How many rows of the batch a replica has, -1 if that is not known; called in the replica."""
        counts = None if self.step is None else self.step.counts
        return counts[self.replica] if counts else tf.constant(-1, tf.int64)

    def join_rows(self, values: list[Any]) -> tuple[list[Any], Any]:
        """The rows of all replicas of some tensors, in the order of the batch, and where those of each replica begin."""
        local, world = [list(getattr(value, "values", [value])) for value in values], self.world
        counts = self.gather_over_ranks(tf.stack([tf.shape(copy, tf.int64)[0] for copy in local[0]]))
        starts = tf.cumsum(counts, exclusive=True)
        joined = [self.gather_over_ranks(tf.concat(copies, 0)) for copies in local]
        return joined, distribute_utils.regroup(tuple(starts[part] for part in world.parts))

    def sum_on_devices(self, values: list[Any]) -> list[Any]:
        return sum_copies([[tf.convert_to_tensor(copy) for copy in self._copies(value)] for value in values])

    def scales(self) -> list[Any]:
        return self.shares() if self.averages else [1.0] * self.now.num_local

    def sum_over_ranks(self, gradients: list[Any]) -> list[Any]:
        return self.sum_local([[gradient] for gradient in gradients], "gradients")

    def gather_over_ranks(self, tensor: Any) -> Any:
        if tensor.dtype != tf.string or not self.now.has_others:
            return self._executor.all_gather(tensor)
        return gather_strings(tensor, self._executor.all_gather, lambda length: self.longest(length, "gather strings"))

    def gather_samples(self, copies: Sequence[Samples]) -> Samples:
        """The samples of all replicas in the order of the batch, given those of this rank's."""
        return gather_samples(copies, self.gather_over_ranks)

    def gather_rows(self, array: np.ndarray, purpose: str = "") -> np.ndarray:
        self.meet(lambda: purpose or f"gather an array of {array.shape}")
        return self._control.gather_array(array[None])

    def broadcast_rows(self, array: np.ndarray, root: int) -> np.ndarray:
        """The array of a rank; those of others may have another number of rows."""
        (rows,) = self.broadcast_array(np.array([len(array)]), root)
        return self.broadcast_array(array if self.rank == root else np.zeros((rows, *array.shape[1:]), array.dtype), root)

    def broadcast_array(self, array: np.ndarray, root: int = 0) -> np.ndarray:
        """The array of the first rank, or of another one; all ranks have met, and pass one of its shape and dtype."""
        return self._control.broadcast_array(array, root)

    def broadcast_bytes(self, message: bytes) -> bytes:
        self.meet(lambda: "receive a message of rank 0")
        return self._control.broadcast_bytes(message)

    def measure_steps(self, clock: StepClock | None) -> None:
        self._executor.clock = clock

    def read_input(self, next_batch: Callable[[], Any]) -> Any:
        """What an iterator hands over next; the time counts as input while steps are measured."""
        clock = self._executor.clock
        return next_batch() if clock is None else clock.reading(next_batch)
