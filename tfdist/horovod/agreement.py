"""Refuses a `fit` in which the ranks apply the same gradients to different weights."""

from __future__ import annotations

import functools
import inspect
import json

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.interception import interceptor_within
from tfdist._compat.patches import Patch, patch
from tfdist._compat.variables import optimizers_of, unwrap
from tfdist.errors import RankMismatchError
from tfdist.horovod.gradients import has_been_reduced
from tfdist.horovod.job import current_job
from tfdist.horovod.local_variables import is_local
from tfdist.state.checksums import checksum
from tfdist.state.summaries import are_alike, summarize_variable, Summary


@patch(
    "A Horovod script that lacks the broadcast may have no callback of tfdist that could notice.",
    targets={"keras.Model": ["fit"]},
)
def patch_fit_comparison(patch: Patch) -> None:
    """Makes a `fit` with a distributed optimizer compare the ranks' weights once."""
    original = keras.Model.fit
    signature = inspect.signature(original)

    class CompareWeights(keras.callbacks.Callback):
        """Compares after all hooks that precede the second step, since any may broadcast."""

        def __init__(self) -> None:
            super().__init__()
            self._supports_tf_logs = True  # else Keras 2 would wait for each step's logs
            self._num_steps = 0

        def on_train_batch_begin(self, batch: int, logs: object = None) -> None:
            self._num_steps += 1
            if self._num_steps == 2:
                weights = map(unwrap, self.model.trainable_weights)
                _compare([one for one in weights if has_been_reduced(one) and not is_local(one)])

    @functools.wraps(original)
    def fit(self: keras.Model, *args: object, **kwargs: object) -> object:
        if not _is_distributed(self):
            return original(self, *args, **kwargs)
        bound = signature.bind(self, *args, **kwargs)
        callbacks = bound.arguments.get("callbacks")
        if not isinstance(callbacks, keras.callbacks.CallbackList):
            bound.arguments["callbacks"] = [*tf.nest.flatten(callbacks or []), CompareWeights()]
        return original(*bound.args, **bound.kwargs)

    patch.set(keras.Model, "fit", fit)


def _is_distributed(model: keras.Model) -> bool:
    optimizers = optimizers_of(model) if hasattr(model, "optimizer") else []
    reduces = any(one is not None and interceptor_within(one) for one in optimizers)
    return reduces and current_job().size > 1


def _compare(weights: list[tf.Variable]) -> None:
    """Raises unless the weights are equal up to rounding. Every rank must call it."""
    job = current_job()
    job.barrier("compare the weights after the first step of `fit`")
    if len(set(job.coordinator.gather_texts(str(checksum(weights))))) == 1:
        return
    own = json.dumps([summarize_variable(weight) for weight in weights])
    first, *others = (
        [Summary(*fields) for fields in json.loads(text)]
        for text in job.coordinator.gather_texts(own)
    )
    ranks = [rank for rank, other in enumerate(others, 1) if not all(map(are_alike, first, other))]
    if ranks:
        raise RankMismatchError(
            "After the first step, these ranks have other weights than rank 0, so each would train "
            "a model of its own. Pass `hvd.callbacks.BroadcastGlobalVariablesCallback(0)` to "
            "`fit`. Register a weight that differs on purpose with `register_local_var`.",
            ranks=ranks,
        )
