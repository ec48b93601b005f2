"""Wraps the step functions of Keras 3, so that a step is replayed when a rank is lost in it."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from tfdist._compat.calls import current_call
from tfdist._compat.keras_version import keras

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
