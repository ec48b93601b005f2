"""Ranks that are the stages of pipelines."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from tfdist._compat.calls import Call
from tfdist._compat.variables import unwrap
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.p2p.channels import Inbox, Outbox
from tfdist.errors import UnsupportedError
from tfdist.plans.pipelines import neighbours, pipelines_of
from tfdist.step.partition import PartitionedUpdater
from tfdist.step.runner import runner_of, StepRunner


class Link(NamedTuple):
    """How a rank reaches a neighbour."""

    outbox: Outbox
    inbox: Inbox


class StageRanks(PartitionedUpdater):
    """Each rank has the weights of its stages, and what the optimizer keeps for them, while an epoch runs; then all have all.

    Attributes:
        pipelines: The ranks of each pipeline, in the order of stages.
        pipeline: Which of them this rank is in.
        before: The link to the rank before; None on the first one.
        after: That to the next one; None on the last one.
        epoch: How many epochs were begun, by which messages of one that was interrupted are known.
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
        self._weights: list[Any] = []

    def on_call_begin(self, call: Call, *, trains: bool) -> None:
        """Ends an epoch that was interrupted; a pipeline itself gives the optimizer the gradients of its own stages."""
        self.end_epoch()

    def stages(self, count: int) -> range:
        """Which ones of so many stages this rank has."""
        each = count // len(self.pipelines[0])
        return range(self.place * each, (self.place + 1) * each)

    def begin_epoch(self, stages: Sequence[Sequence[Any]], optimizer: Any) -> None:
        """Leaves each rank the variables of its stages, and the slots that the optimizer has made for them."""
        self.epoch += 1
        self._weights = [unwrap(variable) for variables in stages for variable in variables]
        for stage, variables in enumerate(stages):
            for variable in variables:
                unwrap(variable).tfdist_owner = stage * len(self.pipelines[0]) // len(stages)
        self.release(optimizer)

    def end_epoch(self) -> None:
        """Gives all ranks all weights: to validate, to save, and for callbacks to see."""
        self._gather(self._weights)
        self._weights = []

    def release(self, optimizer: Any) -> None:
        if self._weights:  # before an epoch, nobody knows which rank has what
            super().release(optimizer)

    def _held(self, optimizer: Any) -> list[tuple[Any, Any]]:
        return [*((weight, weight) for weight in self._weights), *super()._held(optimizer)]

    def sum_over_pipelines(self, tensors: Sequence[Any]) -> list[Any]:
        """Adds up tensors of one dtype over the ranks that have the same stages."""
        if len(self.pipelines) == 1 or not tensors:
            return list(tensors)
        return self._runner.exchange_dense(tensors, within=self._peers)


def stage_ranks(strategy: Any) -> StageRanks | None:
    """The ranks of a strategy as stages; None if each process has whole pipelines."""
    found = runner_of(strategy).updater
    return found if isinstance(found, StageRanks) else None
