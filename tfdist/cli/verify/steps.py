"""Reports each step of `fit`, `train_on_batch` and `data_parallel` functions to a recorder."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable

import tensorflow as tf

import tfdist
from tfdist._compat.calls import steps_per_execution
from tfdist._compat.keras_version import keras, KERAS_3, keras_module
from tfdist._compat.patches import Patch
from tfdist.cli.verify.hooks import Function, intercept
from tfdist.cli.verify.recorder import Recorder
from tfdist.integration.losses.metrics import following_outputs, output_loss_weight
from tfdist.step.batch_norm.choice import batch_norm_layers

# These delete or replace files, or would let the ranks resume where the reference has stopped.
_DROPPED_CALLBACKS = frozenset(
    ("BackupAndRestore", "CheckpointAndResume", "CSVLogger", "TensorBoard", "TrainingReport")
)


def hook_model_methods(patch: Patch, recorder: Recorder) -> None:
    """Records the steps of `fit` and `train_on_batch`."""

    class RecordSteps(keras.callbacks.Callback):
        def on_train_batch_begin(self, batch: int, logs: object = None) -> None:
            recorder.begin_step(self.model)

        def on_train_batch_end(self, batch: int, logs: object = None) -> None:
            recorder.end_step(self.model, _named(logs))

        def on_test_end(self, logs: object = None) -> None:
            recorder.end_evaluation({f"val_{name}": value for name, value in _named(logs).items()})

    def fit(original: Function, model: keras.Model, *args: object, **kwargs: object) -> object:
        bound = inspect.signature(original).bind(model, *args, **kwargs)
        callbacks = _kept_callbacks(bound.arguments.get("callbacks"), recorder)
        bound.arguments["callbacks"] = [RecordSteps(), *callbacks]
        if batch_norm_layers(model):
            recorder.result.hints.add(
                "Batch normalization on shards of 32 samples or more keeps each replica's "
                "statistics. To rule that out, pass sync_batch_norm=True."
            )
        if steps_per_execution(model) != 1:
            recorder.result.notes.add("Set steps_per_execution=1, to compare each step.")
            model.steps_per_execution = 1
            model.train_function = None
            model.test_function = None
            model.predict_function = None
        try:
            return original(*bound.args, **bound.kwargs)
        finally:
            # Keras begins a step that never ends if the data runs out.
            recorder.is_in_step = False

    def train_on_batch(
        original: Function, model: keras.Model, *args: object, **kwargs: object
    ) -> object:
        recorder.begin_step(model)
        logs = original(model, *args, **kwargs)
        recorder.end_step(model, _named(logs))
        return logs

    intercept(patch, keras.Model, "fit", fit)
    intercept(patch, keras.Model, "train_on_batch", train_on_batch)


def _kept_callbacks(callbacks: object, recorder: Recorder) -> list[keras.callbacks.Callback]:
    kept = []
    for callback in tf.nest.flatten(getattr(callbacks, "callbacks", callbacks)):
        if any(cls.__name__ in _DROPPED_CALLBACKS for cls in type(callback).__mro__):
            recorder.result.notes.add(f"Left out the callback {type(callback).__name__}.")
        elif callback is not None:
            kept.append(callback)
    return kept


def _named(logs: object) -> dict[str, object]:
    """Returns all results of a Keras method by name, the total loss first."""
    if isinstance(logs, dict):
        return dict(sorted(logs.items(), key=lambda item: item[0] != "loss"))
    values = tf.nest.flatten(logs)
    return {"loss": values[:1], "metrics": values[1:]}


def average_output_losses(patch: Patch, recorder: Recorder) -> None:
    """Makes plain Keras 3 average per-output losses over samples, as the ranks do.

    Keras itself weights a short last batch by 1, which would count as a difference.
    """
    if not KERAS_3:
        return

    def update(
        original: Function, metric: object, values: object, sample_weight: object = None
    ) -> object:
        weight = output_loss_weight(sample_weight)
        if weight is not sample_weight:
            recorder.result.notes.add("Averaged per-output losses over samples, as tfdist does.")
        return original(metric, values, weight)

    compiled = keras_module("src.trainers.compile_utils").CompileLoss
    patch.set(compiled, "call", following_outputs(compiled.call))
    intercept(patch, keras.metrics.Mean, "update_state", update)


def hook_data_parallel(patch: Patch, recorder: Recorder) -> None:
    """Records the calls of functions that the script decorates with `tfdist.data_parallel`."""
    intercept(patch, tfdist, "data_parallel", _FunctionSteps(patch, recorder).decorate)


class _FunctionSteps:
    """The hooks of `data_parallel` functions.

    If one is called inside a `tf.function`, each call of that outer function is a step.
    """

    def __init__(self, patch: Patch, recorder: Recorder) -> None:
        self._patch = patch
        self._recorder = recorder
        self._num_traces = 0
        self._outer_functions: set[Function] = set()
        self._watches_outer_functions = False

    def decorate(self, data_parallel: Callable[[Function], Function], function: Function) -> object:
        if not self._watches_outer_functions:
            self._watches_outer_functions = True
            intercept(self._patch, tf.__internal__.function.Function, "__call__", self._call_outer)
        step = data_parallel(function)

        @tf.autograph.experimental.do_not_convert
        @functools.wraps(function, updated=())
        def recorded(*args: object, **kwargs: object) -> object:
            if self._recorder.is_in_step:
                return step(*args, **kwargs)
            if not tf.executing_eagerly():
                self._num_traces += 1
                return step(*args, **kwargs)
            self._recorder.begin_step(None)
            return self._end_step(step(*args, **kwargs))

        return recorded

    def _call_outer(
        self, call: Function, function: Function, /, *args: object, **kwargs: object
    ) -> object:
        num_traces = self._num_traces
        outputs = call(function, *args, **kwargs)
        if self._num_traces > num_traces:
            self._outer_functions.add(function)
        is_step = function in self._outer_functions and not self._recorder.is_in_step
        if is_step and tf.executing_eagerly():
            self._end_step(outputs)
        return outputs

    def _end_step(self, outputs: object) -> object:
        self._recorder.end_step(None, outputs if isinstance(outputs, dict) else {"output": outputs})
        return outputs
