"""The updater of a pipeline over ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.optimizers.slots import accumulators_of, check_slots, index_of
from tfdist._compat.variables import fill, first_copy, unwrap
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.p2p.channels import Inbox, Outbox
from tfdist.comm.backends.subgroup import Subgroup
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
from tfdist.step.partition import PartitionedUpdater
from tfdist.step.runner import StepRunner

_AVERAGES = "_model_variables_moving_average"


class Link(NamedTuple):
    """The channels to and from a neighboring rank."""

    outbox: Outbox
    inbox: Inbox


class StageRanks(PartitionedUpdater):
    """During an epoch, each rank holds only the weights and optimizer state of its stages.

    They are gathered afterwards.

    The replicas of a stage that are in one of `shard_groups` divide its optimizer state and its
    update among them.

    Attributes:
        pipelines: The ranks of each pipeline, in the order of stages.
        pipeline: Which of them this rank is in.
        peers: The ranks that have this rank's stages.
        shards: Those of them that share their optimizer state with it, if it `is_sharded`.
        along: The ranks of this pipeline.
        reducer: The compressed all-reduce among the peers; None without compression.
        before: The link to the rank before; None on the first one.
        after: That to the next one; None on the last one.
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
            number for number, each in enumerate(self.pipelines) if runner.group.rank in each
        )
        replicas = list(zip(*self.pipelines, strict=True))
        self.peers, self.along = runner.group.split(replicas), runner.group.split(self.pipelines)
        self.reducer = (
            runner.group.split_reducer(replicas)
            if runner.group.compresses and len(self.pipelines) > 1
            else None
        )
        self._shard_groups = [
            found
            for ranks in replicas
            for each in shard_groups
            if (found := sorted(set(ranks) & set(each)))
        ]
        self._sharers = next(
            (ranks for ranks in self._shard_groups if runner.group.rank in ranks), []
        )
        self.shards = runner.group.split(self._shard_groups) if shard_groups else self.peers
        self.is_sharded = len(self._sharers) > 1
        self.before: Link | None = None
        self.after: Link | None = None
        for first in (0, 1):
            pairs = neighbours(self.pipelines, first)
            there = transport.among(pairs)
            back = transport.among(pairs)
            if there.size == 2 and there.rank == 0:
                self.after = Link(Outbox(there), Inbox(back))
            elif there.size == 2:
                self.before = Link(Outbox(back), Inbox(there))
        self.epoch = 0
        # And their averages, as in `_held`.
        self._weights: dict[int, tuple[tf.Variable, tf.Variable]] = {}
        self._trained: set[int] = set()
        self._has_loaded = False  # a checkpoint of local weights, with no step since
        self._tied: dict[tuple[int, ...], Subgroup] = {}
        self.tied_in_pipeline: dict[tuple[int, ...], Subgroup] = {}

    @property
    def tied(self) -> dict[tuple[int, ...], Subgroup]:
        """The ranks that sum a tied weight's gradient in this step, by the places in a pipeline
        that share it.
        """
        return self.tied_in_pipeline if self._group.is_isolated else self._tied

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
            for weight in (
                each for each in map(unwrap, call.model.weights) if hasattr(each, "tfdist_holders")
            ):
                set_placement(
                    [weight],
                    Owned(weight.tfdist_holders[0], is_mine=self._rank in weight.tfdist_holders),
                )
                self._gather([weight])
            self._has_loaded = False
        self.end_epoch()

    def stages(self, count: int) -> range:
        """This rank's stages, out of `count`."""
        each = count // len(self.pipelines[0])
        return range(self.place * each, (self.place + 1) * each)

    def assign(self, stages: Sequence[Sequence[tf.Variable]]) -> None:
        """Gives each variable to the ranks whose stages use it, and connects those that share one.

        All ranks must call it.
        """
        users: dict[int, tuple[tf.Variable, set[int]]] = {}
        for stage, variables in enumerate(stages):
            for variable in map(unwrap, variables):
                users.setdefault(id(variable), (variable, set()))[1].add(
                    stage * len(self.pipelines[0]) // len(stages)
                )
        for index, (variable, found) in enumerate(users.values()):
            places = tuple(sorted(found))
            variable.tfdist_owner = places[0]
            variable.tfdist_places = places
            variable.tfdist_order = index
            ranks = sorted(pipeline[place] for pipeline in self.pipelines for place in places)
            variable.tfdist_holders = variable.tfdist_updaters = tuple(ranks)
            if len(places) > 1 and places not in self._tied:
                others = [[rank] for rank in range(self._group.size) if rank not in ranks]
                self._tied[places] = self._group.split([ranks, *others])
                if self._runner.sync.has_local_steps:
                    inside = [[pipeline[place] for place in places] for pipeline in self.pipelines]
                    self.tied_in_pipeline[places] = self._group.split([*inside, *others])
        for place, replicas in (
            enumerate(zip(*self.pipelines, strict=True)) if self._shard_groups else ()
        ):
            trained = [
                each
                for each, found in users.values()
                if found == {place} and getattr(each, "trainable", False)
            ]
            self._assign_shards(
                trained, [group for group in self._shard_groups if group[0] in replicas]
            )

    def _assign_shards(self, variables: list[tf.Variable], groups: Sequence[Sequence[int]]) -> None:
        """Has one rank of each group update each variable."""
        owners = [
            assign_to_ranks([each.shape.num_elements() for each in variables], len(ranks))
            for ranks in groups
        ]
        for index, variable in enumerate(variables):
            variable.tfdist_updaters = tuple(
                ranks[found[index]] for ranks, found in zip(groups, owners, strict=True)
            )

    def begin_epoch(self, model: keras.Model, stages: Iterable[Sequence[tf.Variable]]) -> None:
        """Discards the messages of earlier epochs, and releases other ranks' stages."""
        self.epoch = self.epoch + 1
        self._weights = {}
        self.continue_epoch(model, stages)

    def continue_epoch(self, model: keras.Model, stages: Iterable[Sequence[tf.Variable]]) -> None:
        """Frees the weights and optimizer state of other ranks' stages, if they are gathered, as by
        a callback's `evaluate`.
        """
        if self._weights:
            return
        self._trained = {id(unwrap(each)) for each in model.trainable_weights}
        self._has_loaded = False
        if self._runner.sync.has_client_data:  # a client's statistics are saved as its weights are
            self._trained |= {
                id(each)
                for each in map(unwrap, model.weights)
                if each.dtype.is_floating and not each.trainable
            }
        self._weights = {
            id(each): (each, each) for variables in stages for each in map(unwrap, variables)
        }
        # The step does so for this rank's stages only.
        set_placement(accumulators_of(model.optimizer), ACCUMULATED)
        for name, slot, variable in _named_slots(model.optimizer, model.trainable_variables):
            slot.tfdist_slot_of = variable  # a flat slot is not colocated with it
            if name == _AVERAGES:  # Keras assigns them to the weights before `fit` ends
                self._weights[id(slot)] = slot, variable
            if placement_of(slot) in (ACCUMULATED, PARTIAL):
                self._move_to_stage(slot, variable)
        self.release(model.optimizer)

    def _move_to_stage(self, slot: tf.Variable, variable: tf.Variable) -> None:
        """Pending gradients are saved by rank, so with another cut they resume on a rank that would
        never apply them.
        """
        copy = first_copy(slot)
        is_mine = self.place in variable.tfdist_places
        is_stray = not is_mine and bool(tf.reduce_any(view_of(copy) != 0))
        if int(self._group.barrier(lambda: "find the pending gradients of a stage", int(is_stray))):
            (total,) = self._runner.exchange_dense([view_of(copy) * float(not is_mine)], self.along)
            copy.assign(
                view_of(copy) * float(is_mine) + total * float(self.place == variable.tfdist_owner)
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
        # Then optimizer state differs by pipeline, also between epochs.
        is_local = self._runner.sync.has_local_state
        self._has_loaded = is_local and not self._weights
        for held, variable in self._held(optimizer) if self._weights or is_local else ():
            # K-FAC has yet to change the updaters.
            is_loading = not self._weights and id(variable) not in self._trained
            ranks = (
                variable.tfdist_holders
                if id(held) in self._weights or is_loading
                else variable.tfdist_updaters
            )
            if self._rank not in ranks and held.shape.rank:
                with tf.device(first_copy(held).device):
                    fill(first_copy(held), tf.zeros([0, *held.shape[1:]], held.dtype))
            set_placement([held], placement := Owned(ranks[0], is_mine=self._rank in ranks))
            if is_local and (held is not variable or id(held) in self._trained):
                placement.key, placement.is_by_host = (
                    PER_RANK.key,
                    bool(self._shard_groups) and id(held) not in self._weights,
                )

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
            if self._rank in variable.tfdist_updaters
        ]

    def publish(self, variables: Sequence[tf.Variable]) -> None:
        for variable, value in zip(
            variables,
            self.from_owners(variables, lambda each: first_copy(each).read_value()),
            strict=True,
        ):
            if self._rank not in variable.tfdist_updaters:
                first_copy(variable).assign(value, read_value=False)

    def from_owners(
        self, variables: Sequence[tf.Variable], compute: Callable[[tf.Variable], tf.Tensor]
    ) -> list[tf.Tensor]:
        """All-gathers among the replicas of a stage; each has the state of a tied weight."""
        found = {
            id(each): compute(each) for each in variables if self._rank in each.tfdist_updaters
        }
        for dtype in dict.fromkeys(
            each.dtype for each in variables if self.is_sharded and not is_tied(each)
        ):
            alike = [each for each in variables if each.dtype == dtype and not is_tied(each)]
            shards = {
                rank: [each for each in alike if rank in each.tfdist_updaters]
                for rank in self._sharers
            }
            sizes = {
                rank: sum(each.shape.num_elements() for each in shard)
                for rank, shard in shards.items()
            }
            padding = tf.zeros([max(sizes.values()) - sizes[self._rank]], dtype)
            own = join([*(tf.cast(found[id(each)], dtype) for each in shards[self._rank]), padding])
            rows = tf.reshape(
                self.shards.all_gather(own, "tfdist.stage.weights"), [len(shards), -1]
            )
            for index, (rank, shard) in enumerate(shards.items()):
                if shard and rank != self._rank:
                    found.update(
                        zip(map(id, shard), split(rows[index, : sizes[rank]], shard), strict=True)
                    )
        return [found[id(each)] for each in variables]

    def all_reduce_over_pipelines(self, tensors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """All-reduces tensors of one dtype over the ranks that have the same stages, unless the
        step is local.
        """
        if len(self.pipelines) == 1 or self._group.is_isolated or not tensors:
            return list(tensors)
        return self._runner.exchange_dense(tensors, within=self.peers)


def is_tied(variable: tf.Variable) -> bool:
    """Whether the stages of several ranks train a variable."""
    return bool(len(unwrap(variable).tfdist_places) > 1 and unwrap(variable).trainable)


def _named_slots(
    optimizer: keras.optimizers.Optimizer, variables: Sequence[tf.Variable]
) -> Iterator[tuple[str, tf.Variable, tf.Variable]]:
    """The weight averages, accumulators, and slots of our own optimizers, each with its attribute
    and its weight.
    """
    for each in nested(optimizer):
        for name, found in sorted(vars(each).items()):
            slots = (
                found()
                if name.startswith("_slots_")
                else found
                if name in (_AVERAGES, "_accumulated_gradients")
                else []
            )
            for variable in variables if slots else ():
                if (slot := slots[index_of(each, variable)]) is not None:
                    yield name, unwrap(slot), unwrap(variable)
