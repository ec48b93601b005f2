"""Tracks which rank holds and updates each variable, in a pipeline that spans several ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.optimizers.slots import accumulators_of, check_slots, index_of
from tfdist._compat.variable_info import StageInfo, VariableInfo
from tfdist._compat.variables import fill, first_copy, unwrap
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.p2p.channels import Inbox, SendQueue
from tfdist.comm.named_subgroup import NamedSubgroup
from tfdist.comm.reducers.packing import join, split
from tfdist.compatibility import Feature, Features
from tfdist.errors import UnsupportedError
from tfdist.plans.assignment import assign_to_ranks
from tfdist.plans.pipelines import neighbours, pipelines_of
from tfdist.state.chunks import view_of
from tfdist.state.placement import (
    ACCUMULATED,
    Owned,
    PARTIAL,
    PER_RANK,
    placement_of,
    set_placement,
)
from tfdist.step.components import Pairs
from tfdist.step.features import pipeline_features
from tfdist.step.model_partition import is_tied, tied_subgroup_name
from tfdist.step.partition import PartitionedUpdater
from tfdist.step.runner import StepRunner

_AVERAGES = "_model_variables_moving_average"


class Link(NamedTuple):
    """The channels to and from a neighboring rank."""

    send_queue: SendQueue
    inbox: Inbox


class StageRanks(PartitionedUpdater):
    """The updater of a pipeline that spans several ranks.

    During an epoch, each rank holds only the weights and optimizer state of its stages. The weights
    are gathered on all ranks afterwards.

    The replicas of a stage that are in one of `shard_groups` divide its optimizer state and its
    update among them.

    Attributes:
        pipelines: The ranks of each pipeline, in the order of stages.
        pipeline: The index of the pipeline that this rank is in.
        peers: The ranks that have this rank's stages.
        shards: The `peers` with which this rank divides the optimizer state, if `is_sharded`.
        along: The ranks of this pipeline.
        before: The link to the previous rank; None on the pipeline's first rank.
        after: The link to the next rank; None on the pipeline's last rank.
        epoch: The number of started epochs, which identifies the messages of an interrupted one.
    """

    def __init__(
        self,
        runner: StepRunner,
        backend: Backend,
        size: int,
        shard_groups: Sequence[Sequence[int]],
        *,
        has_local_steps: bool,
    ) -> None:
        self.pipelines = pipelines_of(runner.group.size, size, has_local_steps=has_local_steps)
        self._rank = runner.group.rank  # the group says 0 in a local step
        transport = backend.transport
        if transport is None:
            raise UnsupportedError(
                "Stages send each other messages: use communicator='mpi' or 'tcp'.",
                communicator=backend.name,
            )
        super().__init__(runner, self.pipelines)
        runner.inputs.first_stages = [ranks[0] for ranks in self.pipelines]
        self.pipeline = next(
            number for number, ranks in enumerate(self.pipelines) if runner.group.rank in ranks
        )
        replicas = list(zip(*self.pipelines, strict=True))
        self.peers = runner.group.split("data", lambda _: replicas, "gradients")
        self.along = runner.group.split("pipeline", lambda _: self.pipelines)
        if has_local_steps:
            # Sync policies find the ranks of one model under this name.
            runner.group.split("model", lambda _: self.pipelines)

        self._shard_groups: list[list[int]] = []
        for stage_replicas in replicas:
            for shard_group in shard_groups:
                common = sorted(set(stage_replicas) & set(shard_group))
                if common:
                    self._shard_groups.append(common)
        self._sharers = next(
            (ranks for ranks in self._shard_groups if runner.group.rank in ranks), []
        )
        self.shards = self.peers
        if shard_groups:
            self.shards = runner.group.split("stage optimizer", lambda _: self._shard_groups)
        self.is_sharded = len(self._sharers) > 1
        self.before: Link | None = None
        self.after: Link | None = None
        for first in (0, 1):
            pairs = neighbours(self.pipelines, first)
            there = transport.among(pairs)
            back = transport.among(pairs)
            if there.size == 2 and there.rank == 0:
                self.after = Link(SendQueue(there), Inbox(back))
            elif there.size == 2:
                self.before = Link(SendQueue(back), Inbox(there))
        self.epoch = 0
        # The weights and their moving averages by id, each paired with its weight as in `_held`.
        self._weights: dict[int, tuple[tf.Variable, tf.Variable]] = {}
        self._trained: set[int] = set()
        self._has_loaded = False  # a checkpoint of local weights, with no step since

    def holders_of_tied(self, variable: tf.Variable) -> NamedSubgroup:
        """Returns the ranks that sum the gradient of a tied weight in this step."""
        return self._group[tied_subgroup_name(variable, in_one_model=self._group.in_local_step)]

    @property
    def features(self) -> Features:
        return {Feature.SHARDING: True} if self._shard_groups else {}

    def on_call_begin(self, call: Call, *, trains: bool) -> None:
        """Ends an epoch that was interrupted.

        A pipeline itself gives the optimizer the gradients of its own stages.
        """
        if trains and self._runner.sync.has_local_steps and not pipeline_features(call.model):
            message = (
                "`sync` acts on the stages of this strategy's pipelines: train a PipelineModel, "
                "or omit `pipelined`."
            )
            raise UnsupportedError(
                message, model=type(call.model).__name__, pipelined=self.along.size
            )
        # The round that has just ended averaged only this rank's stages.
        if self._has_loaded and pipeline_features(call.model):
            for weight in map(unwrap, call.model.weights):
                if not StageInfo.holders.is_set(weight):
                    continue
                set_placement(
                    [weight],
                    Owned(
                        StageInfo(weight).holders[0],
                        is_mine=self._rank in StageInfo(weight).holders,
                    ),
                )
                self._gather([weight])
            self._has_loaded = False
        self.end_epoch()

    def stages(self, count: int) -> range:
        """Returns this rank's stages, out of `count`."""
        per_rank = count // len(self.pipelines[0])
        return range(self.group_rank * per_rank, (self.group_rank + 1) * per_rank)

    def assign(self, stages: Sequence[Sequence[tf.Variable]]) -> None:
        """Gives each variable to the ranks whose stages use it, and connects ranks that share one.

        All ranks must call it.
        """
        users: dict[int, tuple[tf.Variable, set[int]]] = {}
        for stage, variables in enumerate(stages):
            for variable in map(unwrap, variables):
                users.setdefault(id(variable), (variable, set()))[1].add(
                    stage * len(self.pipelines[0]) // len(stages)
                )
        for index, (variable, used_by) in enumerate(users.values()):
            group_ranks = tuple(sorted(used_by))
            StageInfo(variable).owner = group_ranks[0]
            StageInfo(variable).stage_ranks = group_ranks
            StageInfo(variable).order = index
            ranks = sorted(
                pipeline[group_rank] for pipeline in self.pipelines for group_rank in group_ranks
            )
            StageInfo(variable).holders = StageInfo(variable).updaters = tuple(ranks)
            if len(group_ranks) > 1:
                self._connect_tied(variable)

        if not self._shard_groups:
            return
        for group_rank, replicas in enumerate(zip(*self.pipelines, strict=True)):
            trained = [
                weight
                for weight, used_by in users.values()
                if used_by == {group_rank} and getattr(weight, "trainable", False)
            ]
            self._assign_shards(
                trained, [group for group in self._shard_groups if group[0] in replicas]
            )

    def _connect_tied(self, variable: tf.Variable) -> None:
        holders = StageInfo(variable).holders
        others = [[rank] for rank in range(self._group.size) if rank not in holders]
        name = tied_subgroup_name(variable, in_one_model=False)
        self._group.split(name, lambda _: [holders, *others])
        if self._runner.sync.has_local_steps:
            by_pipeline = [sorted(set(ranks) & set(holders)) for ranks in self.pipelines]
            name = tied_subgroup_name(variable, in_one_model=True)
            self._group.split(name, lambda _: [*by_pipeline, *others])

    def _assign_shards(self, variables: list[tf.Variable], groups: Sequence[Sequence[int]]) -> None:
        """Has one rank of each group update each variable."""
        owners = [
            assign_to_ranks([weight.shape.num_elements() for weight in variables], len(ranks))
            for ranks in groups
        ]
        for index, variable in enumerate(variables):
            StageInfo(variable).updaters = tuple(
                ranks[assignment[index]] for ranks, assignment in zip(groups, owners, strict=True)
            )

    def begin_epoch(self, model: keras.Model, stages: Iterable[Sequence[tf.Variable]]) -> None:
        """Discards the messages of earlier epochs, and releases other ranks' stages."""
        self.epoch = self.epoch + 1
        self._weights = {}
        self.continue_epoch(model, stages)

    def continue_epoch(self, model: keras.Model, stages: Iterable[Sequence[tf.Variable]]) -> None:
        """Frees the weights and optimizer state of other ranks' stages, if they are gathered.

        A callback's `evaluate` gathers them, for example.
        """
        if self._weights:
            return
        self._trained = {id(unwrap(weight)) for weight in model.trainable_weights}
        self._has_loaded = False
        if self._runner.sync.has_client_data:  # a client's statistics are saved as its weights are
            self._trained |= {
                id(weight)
                for weight in map(unwrap, model.weights)
                if weight.dtype.is_floating and not weight.trainable
            }
        self._weights = {
            id(weight): (weight, weight)
            for variables in stages
            for weight in map(unwrap, variables)
        }
        # The step marks only the accumulators of this rank's stages, so mark all of them here.
        set_placement(accumulators_of(model.optimizer), ACCUMULATED)
        for name, slot, variable in _named_slots(model.optimizer, model.trainable_variables):
            VariableInfo(slot).slot_of = variable  # a flat slot is not colocated with it
            if name == _AVERAGES:  # Keras assigns them to the weights before `fit` ends
                self._weights[id(slot)] = slot, variable
            if placement_of(slot) in (ACCUMULATED, PARTIAL):
                self._move_to_stage(slot, variable)
        self.release(model.optimizer)

    def _move_to_stage(self, slot: tf.Variable, variable: tf.Variable) -> None:
        """Moves pending gradients to the rank that holds their variable.

        Pending gradients are saved by rank. If training resumes with other stage boundaries, they
        may be on a rank that would never apply them. This is a collective: every rank must call it.
        """
        copy = first_copy(slot)
        is_mine = self.group_rank in StageInfo(variable).stage_ranks
        is_stray = not is_mine and bool(tf.reduce_any(view_of(copy) != 0))
        if int(self._group.barrier(lambda: "find the pending gradients of a stage", int(is_stray))):
            (total,) = self.along.all_reduce_fused([view_of(copy) * float(not is_mine)])
            copy.assign(
                view_of(copy) * float(is_mine)
                + total * float(self.group_rank == StageInfo(variable).owner)
            )

    def end_epoch(self) -> None:
        """Gathers all weights on all ranks, for validation, saving and callbacks."""
        # Pipelines differ until the round has ended, after which this is called again.
        if self._runner.sync.steps:
            return
        self._gather(held for held, _ in self._weights.values())
        self._weights = {}

    def on_fit_end(self, model: keras.Model, *, completed: bool) -> None:
        self._has_loaded = False
        super().on_fit_end(model, completed=completed)

    def release(self, optimizer: keras.optimizers.Optimizer) -> None:
        # With local state, optimizer state differs by pipeline, even between epochs.
        is_local = self._runner.sync.has_local_state
        self._has_loaded = is_local and not self._weights
        if not self._weights and not is_local:
            return

        for held, variable in self._held(optimizer):
            # K-FAC has yet to change the updaters.
            is_loading = not self._weights and id(variable) not in self._trained
            if id(held) in self._weights or is_loading:
                ranks = StageInfo(variable).holders
            else:
                ranks = StageInfo(variable).updaters
            if self._rank not in ranks and held.shape.rank:
                with tf.device(first_copy(held).device):
                    fill(first_copy(held), tf.zeros([0, *held.shape[1:]], held.dtype))
            placement = Owned(ranks[0], is_mine=self._rank in ranks)
            set_placement([held], placement)
            if is_local and (held is not variable or id(held) in self._trained):
                placement.key = PER_RANK.key
                placement.is_by_host = bool(self._shard_groups) and id(held) not in self._weights

    def _held(self, optimizer: keras.optimizers.Optimizer) -> list[tuple[tf.Variable, tf.Variable]]:
        slots = [pair for pair in super()._held(optimizer) if placement_of(pair[0]) is not PARTIAL]
        return [
            *(pair for pair in self._weights.values() if not placement_of(pair[0]).is_sharded),
            *slots,
        ]

    def select(self, optimizer: keras.optimizers.Optimizer, pairs: Pairs) -> Pairs:
        check_slots(optimizer)
        return [
            (gradient, variable)
            for gradient, variable in pairs
            if self._rank in StageInfo(variable).updaters
        ]

    def publish(self, variables: Sequence[tf.Variable]) -> None:
        for variable, value in zip(
            variables,
            self.from_owners(variables, lambda weight: first_copy(weight).read_value()),
            strict=True,
        ):
            if self._rank not in StageInfo(variable).updaters:
                first_copy(variable).assign(value, read_value=False)

    def from_owners(
        self, variables: Sequence[tf.Variable], compute: Callable[[tf.Variable], tf.Tensor]
    ) -> list[tf.Tensor]:
        """Returns `compute(variable)` for each variable, as computed by a rank that updates it.

        The values are all-gathered among the replicas of a stage. That of a tied weight is not
        sent, since every replica has its optimizer state.
        """
        values = {
            id(weight): compute(weight)
            for weight in variables
            if self._rank in StageInfo(weight).updaters
        }
        for dtype in dict.fromkeys(
            weight.dtype for weight in variables if self.is_sharded and not is_tied(weight)
        ):
            alike = [
                weight for weight in variables if weight.dtype == dtype and not is_tied(weight)
            ]
            shards = {
                rank: [weight for weight in alike if rank in StageInfo(weight).updaters]
                for rank in self._sharers
            }
            sizes = {
                rank: sum(weight.shape.num_elements() for weight in shard)
                for rank, shard in shards.items()
            }
            padding = tf.zeros([max(sizes.values()) - sizes[self._rank]], dtype)
            own = join(
                [*(tf.cast(values[id(weight)], dtype) for weight in shards[self._rank]), padding]
            )
            rows = tf.reshape(
                self.shards.all_gather(own, "tfdist.stage.weights"), [len(shards), -1]
            )
            for index, (rank, shard) in enumerate(shards.items()):
                if shard and rank != self._rank:
                    values.update(
                        zip(map(id, shard), split(rows[index, : sizes[rank]], shard), strict=True)
                    )
        return [values[id(weight)] for weight in variables]

    def all_reduce_over_pipelines(self, tensors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Sums tensors of one dtype over all pipelines, unless the step is local.

        This is a collective: every rank with the same stages must call it.
        """
        if len(self.pipelines) == 1 or self._group.in_local_step or not tensors:
            return list(tensors)
        return self.peers.all_reduce_fused(tensors)


def _named_slots(
    optimizer: keras.optimizers.Optimizer, variables: Sequence[tf.Variable]
) -> Iterator[tuple[str, tf.Variable, tf.Variable]]:
    """Yields (attribute, slot, weight) for weight averages, accumulators and tfdist's slots."""
    for inner in nested(optimizer):
        for name, value in sorted(vars(inner).items()):
            if name.startswith("_slots_"):
                slots = value()
            elif name in (_AVERAGES, "_accumulated_gradients"):
                slots = value
            else:
                continue
            if not slots:
                continue

            for variable in variables:
                slot = slots[index_of(inner, variable)]
                if slot is not None:
                    yield name, unwrap(slot), unwrap(variable)
