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
from tfdist.errors import UnsupportedError
from tfdist.plans.pipelines import neighbours, pipelines_of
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

    def on_call_begin(self, call: Call, *, trains: bool) -> None:
        """Ends an epoch that was interrupted; a pipeline itself gives the optimizer the gradients of its own stages."""
        self.end_epoch()

    def stages(self, count: int) -> range:
        """This rank's stages, out of `count`."""
        each = count // len(self.pipelines[0])
        return range(self.place * each, (self.place + 1) * each)

    def begin_epoch(self, stages: Sequence[Sequence[tf.Variable]], optimizer: keras.optimizers.Optimizer) -> None:
        """Frees the weights and optimizer state of other ranks' stages."""
        self.epoch += 1
        self._weights = [unwrap(variable) for variables in stages for variable in variables]
        for stage, variables in enumerate(stages):
            for variable in variables:
                unwrap(variable).tfdist_owner = stage * len(self.pipelines[0]) // len(stages)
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

    def all_reduce_over_pipelines(self, tensors: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """All-reduces tensors of one dtype over the ranks that have the same stages."""
        if len(self.pipelines) == 1 or not tensors:
            return list(tensors)
        return self._runner.exchange_dense(tensors, within=self._peers)
