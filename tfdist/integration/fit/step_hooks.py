"""Makes Keras's epoch iterator call `Fit` before and after the steps of an epoch."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import cast, TypeVar

from tfdist._compat.calls import Call, current_call
from tfdist.data.datasets.dataset import RankDataset
from tfdist.data.datasets.iterator import RankIterator
from tfdist.data.python.torch_loaders import TorchInput
from tfdist.data.read_once.source import ReadOnceDataset
from tfdist.data.split.sources import input_seeds
from tfdist.integration.fit.lifecycle import Fit
from tfdist.integration.optimizers.scaled_rate import release_rate
from tfdist.preemption.stopping import stopper_of
from tfdist.step.runner import runner_of

# After an error, another rank may never take its shard.
_SETTLE_TIMEOUT_S = 5.0
_Step = TypeVar("_Step")


def _interruptible(steps: Iterator[_Step]) -> Iterator[_Step]:
    """Yields the steps of `evaluate` or `predict`, and delivers Ctrl-C between them."""
    call = current_call()
    stopper = stopper_of(call.model) if call else None
    for step in steps:
        yield step
        if stopper:
            stopper.end_inference_batch()


class StepHooks:
    """A mixin for Keras's epoch iterators, which reports the progress of `fit` to the strategy."""

    torch_input: TorchInput
    input: object  # what the user has passed, or the rampable dataset of their arrays
    _steps: Iterator[object]
    _is_in_step = False
    iterator: object
    _has_stepped = False
    _is_receiving = False

    def steps_left(self) -> int | None:
        """Returns how many steps the epoch has left, counting the current ones; None if unknown."""
        raise NotImplementedError

    def execution(self) -> tuple[int, bool | None]:
        raise NotImplementedError

    @property
    def distributed_dataset(self) -> object:
        raise NotImplementedError

    def with_hooks(self, steps: Iterator[_Step]) -> Iterator[_Step]:
        """Yields the steps of an epoch, with hooks before the first and around each."""
        call = self._training_call()
        if isinstance(self.distributed_dataset, ReadOnceDataset):
            steps = self._receiving(steps)
        if call is None:
            yield from _interruptible(steps)
            return

        fit = Fit.of_call(call)
        self._steps = steps
        num_steps = fit.before_first_step(is_first_epoch=not self._has_stepped)
        if num_steps is not None:
            self.set_steps(num_steps)  # type: ignore[attr-defined]
        runner = runner_of(call.model.distribute_strategy)
        data = self.distributed_dataset
        if runner.inputs.wait and isinstance(data, RankDataset) and data._source.repeats_work:
            steps = runner.inputs.wait.watching(steps, skips_first=not self._has_stepped)
        self._has_stepped = True
        for step in steps:
            fit.before_step()
            self._is_in_step = True
            yield step  # Keras does not return here if it stops
            self._is_in_step = False
            runner.batch_norm.judge()  # a first batch that was read within the step's graph
            fit.after_step()

    def _receiving(self, steps: Iterator[_Step]) -> Iterator[_Step]:
        """Yields the steps, and tells the iterator before each how many the epoch has left.

        Rank 0 reads this input for all ranks, and must not read ahead beyond the end of the epoch.
        """
        for step in steps:
            self._is_receiving = True
            cast(RankIterator, self.iterator).expect(self.steps_left())
            yield step
            if self.execution()[1]:  # Keras 3 runs the input's `on_epoch_end` next
                self._end_receiving()

    def _end_receiving(self) -> None:
        """Waits until the input is idle. This is a collective: every rank must call it."""
        if self._is_receiving:
            self._is_receiving = False
            cast(RankIterator, self.iterator).settle()
            cast(ReadOnceDataset, self.distributed_dataset).share_generators()

    @contextlib.contextmanager
    def catch_stop_iteration(self) -> Iterator[None]:
        """Extends Keras's context around all steps of an epoch; metrics are read after it."""
        has_stopped = False
        with self._reading(), super().catch_stop_iteration():  # type: ignore[misc]
            yield
            # Keras has left its loop early. Unlike `stop_training`, which a thread may set at any
            # time, this is the same on all ranks.
            has_stopped = self._is_in_step
        self._is_in_step = False
        self._end_receiving()
        if call := self._training_call():
            Fit.of_call(call).after_last_step(has_stopped=has_stopped, end_input=self._end_input)

    def _end_input(self) -> None:
        if self.continued_iterator() is None:  # type: ignore[attr-defined]
            self.torch_input.end_pass()

    @contextlib.contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            with input_seeds(self.distributed_dataset, current_call()):
                yield
        except BaseException:
            if self._is_receiving:  # the script may go on to use its generator
                cast(RankIterator, self.iterator).settle(_SETTLE_TIMEOUT_S)
            if isinstance(self.distributed_dataset, RankDataset):
                runner_of(self.distributed_dataset._strategy).agreement.forget_input()
            if call := self._training_call():
                release_rate(call.model)
            if self.torch_input.own_batches is not None:
                self.torch_input.own_batches.close()
            raise

    def finish_steps(self) -> None:
        """Runs the end of Keras's loop over the steps, which reshuffles the data.

        Keras leaves that out if `stop_training` was set in the epoch's last step.
        """
        next(self._steps, None)

    def _training_call(self) -> Call | None:
        """Returns the `fit` that trains on this iterator; None in `evaluate` and `predict`."""
        call = current_call()
        if call is not None and call.method == "fit" and call.epochs is self:
            return call
        return None
