"""The updater of a pipeline over ranks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import keras
from tfdist._compat.variables import unwrap
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.p2p.channels import Inbox, Outbox
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.errors import UnsupportedError
from tfdist.plans.pipelines import neighbours, pipelines_of
from tfdist.state.placement import Owned, set_placement
from tfdist.step.partition import PartitionedUpdater
from tfdist.step.runner import StepRunner


class Link(NamedTuple):
    """The channels to and from a neighboring rank."""

    outbox: Outbox
    inbox: Inbox


class StageRanks(PartitionedUpdater):
    """During an epoch, each rank holds only the weights and optimizer state of its stages; they are gathered afterwards.

    Attributes:
        pipelines: The ranks of each pipeline, in the order of stages.
        pipeline: Which of them this rank is in.
        before: The link to the rank before; None on the first one.
        after: That to the next one; None on the last one.
        epoch: The number of started epochs, which identifies the messages of an interrupted one.
    """

    def __init__(self, runner: StepRunner, backend: Backend, size: int) -> None:
        self.pipelines = pipelines_of(runner.group.size, size)
        transport = backend.transport
        if transport is None:
            raise UnsupportedError("Stages send each other messages: use communicator='mpi' or 'tcp'.", communicator=backend.name)
        super().__init__(runner, self.pipelines)
        runner.inputs.trains_on_global_batches = True
        self.pipeline = next(number for number, each in enumerate(self.pipelines) if runner.group.rank in each)
        self._peers = runner.group.split(list(zip(*self.pipelines, strict=True)))
        self.before: Link | None = None
        self.after: Link | None = None
        for first in (0, 1):
            pairs = neighbours(self.pipelines, first)
            there, back = transport.among(pairs), transport.among(pairs)
            if there.size == 2 and there.rank == 0:
                self.after = Link(Outbox(there), Inbox(back))
            elif there.size == 2:
                self.before = Link(Outbox(back), Inbox(there))
        self.epoch = 0
        self._weights: list[tf.Variable] = []
        self._tied_groups: dict[tuple[int, ...], Subgroup] = {}  # by the places in a pipeline that share a weight

    def on_call_begin(self, call: Call, *, trains: bool) -> None:
        """Ends an epoch that was interrupted; a pipeline itself gives the optimizer the gradients of its own stages."""
        self.end_epoch()

    def stages(self, count: int) -> range:
        """This rank's stages, out of `count`."""
        each = count // len(self.pipelines[0])
        return range(self.place * each, (self.place + 1) * each)

    def assign(self, stages: Sequence[Sequence[tf.Variable]]) -> None:
        """Gives each variable to the ranks whose stages use it, and connects those that share one; all ranks must call it."""
        users: dict[int, tuple[tf.Variable, set[int]]] = {}
        for stage, variables in enumerate(stages):
            for variable in map(unwrap, variables):
                users.setdefault(id(variable), (variable, set()))[1].add(stage * len(self.pipelines[0]) // len(stages))
        for index, (variable, found) in enumerate(users.values()):
            places = tuple(sorted(found))
            variable.tfdist_owner, variable.tfdist_places, variable.tfdist_order = places[0], places, index
            if len(places) > 1 and places not in self._tied_groups:
                ranks = sorted(pipeline[place] for pipeline in self.pipelines for place in places)
                others = [[rank] for rank in range(self._group.size) if rank not in ranks]
                self._tied_groups[places] = self._group.split([ranks, *others])

    def begin_epoch(self, stages: Sequence[Sequence[tf.Variable]], optimizer: keras.optimizers.Optimizer) -> None:
        """Frees the weights and optimizer state of other ranks' stages."""
        self.epoch += 1
        self._weights = [unwrap(variable) for variables in stages for variable in variables]
        self.release(optimizer)

    def end_epoch(self) -> None:
        """Gathers all weights on all ranks, for validation, saving and callbacks."""
        self._gather(self._weights)
        self._weights = []

    def release(self, optimizer: keras.optimizers.Optimizer) -> None:
        if self._weights:  # owners are assigned when an epoch starts
            super().release(optimizer)

    def _held(self, optimizer: keras.optimizers.Optimizer) -> list[tuple[tf.Variable, tf.Variable]]:
        return [*((weight, weight) for weight in self._weights), *super()._held(optimizer)]

    def _release(self, held: tf.Variable, variable: tf.Variable) -> None:
        if self.place in variable.tfdist_places[1:]:  # a tied weight, which this rank updates as its owner does
            set_placement([held], Owned(self._first[variable.tfdist_owner], is_mine=True))
        else:
            super()._release(held, variable)

    def all_reduce_gradients(self, gradients: dict[int, tf.Tensor], variables: Sequence[tf.Variable]) -> dict[int, tf.Tensor]:
        """Sums gradients, given by their variables' ids, over the ranks that hold each; so copies of a tied weight stay equal."""
        tied = {id(each): unwrap(each) for each in variables if len(unwrap(each).tfdist_places) > 1 and unwrap(each).trainable}
        others = {key: gradient for key, gradient in gradients.items() if key not in tied}
        totals = dict(zip(others, self.all_reduce_over_pipelines(list(others.values())), strict=True))
        for key, variable in sorted(tied.items(), key=lambda item: item[1].tfdist_order):
            gradient = gradients[key] if key in gradients else tf.zeros(variable.shape, variable.dtype)
            with tf.control_dependencies(list(totals.values())):  # one order on all ranks
                (totals[key],) = self._runner.exchange_dense([gradient], within=self._tied_groups[variable.tfdist_places])
        return totals

    def all_reduce_over_pipelines(self, tensors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """All-reduces tensors of one dtype over the ranks that have the same stages."""
        if len(self.pipelines) == 1 or not tensors:
            return list(tensors)
        return self._runner.exchange_dense(tensors, within=self._peers)
