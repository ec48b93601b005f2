"""Keeps the batch of a Keras 3 step and the variables before it, so that it is replayed when a rank is lost in it."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING

import tensorflow as tf

from tfdist._compat.calls import current_call
from tfdist._compat.keras_version import keras
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.tensor_codecs import TENSOR_CODECS
from tfdist.elastic.retry import Operation
from tfdist.state.store import Snapshot, StateStore

if TYPE_CHECKING:
    from tfdist.elastic.recovery import ElasticRecovery


class ReplayableStep:
    """Replaces a model's train, test or predict function, and holds each batch until its step is committed."""

    def __init__(self, model: keras.Model, name: str, recovery: ElasticRecovery) -> None:
        self._model, self._name, self._function, self._recovery = model, name, getattr(model, name), recovery
        self._num_retraces = recovery.num_retraces

    def __call__(self, given: Iterable[object]) -> object:
        # A list can be read again, and Keras runs it eagerly; Keras 3.15 would hand an iterator to a `tf.function`.
        batches = given if isinstance(given, list | tuple) else list(itertools.islice(given, 1))
        call = current_call()
        trains = self._name == "train_function" and call is not None and call.method == "fit"
        return self._recovery.run_step(lambda: self._step(batches), self._model, trains=trains)

    def _step(self, batches: Sequence[object]) -> object:
        if not batches:
            raise StopIteration
        if self._num_retraces != self._recovery.num_retraces:  # the graph has the old number of ranks as a constant
            self._num_retraces = self._recovery.num_retraces
            getattr(self._model, f"make_{self._name}")(force=True)
            self._function = getattr(self._model, self._name)
            setattr(self._model, self._name, self)
        return self._function(batches)


class Transaction(Operation[object]):
    """An operation that changes replicated variables, such as a step, and is rolled back from a snapshot."""

    codecs = TENSOR_CODECS

    def __init__(
        self, step: Callable[[], object], state: StateStore, variables: Callable[[], list[tf.Variable]], *, allows_join: bool
    ) -> None:
        self._step, self._state, self._variables, self.allows_join = step, state, variables, allows_join
        self._before: Snapshot = state.snapshot()
        self._after: list[tf.Tensor] = []

    def run(self) -> object:
        result = self._step()
        self._before = []  # the next step would have to copy whatever is still referenced
        # A rank that is behind needs the values as they are now, before callbacks change them on all ranks alike.
        self._after = self._state.values_of(self._variables())
        return result

    def undo(self) -> None:
        self._state.restore(self._before)

    def send(self, result: object, control: ControlPlane, root: int) -> None:
        self._state.send(self._variables(), self._after, control, root)
        super().send(result, control, root)

    def receive(self, control: ControlPlane, root: int) -> object:
        self._state.receive(self._variables(), control, root)
        self._after = self._state.values_of(self._variables())  # the root may be lost before all ranks have received them
        return super().receive(control, root)
