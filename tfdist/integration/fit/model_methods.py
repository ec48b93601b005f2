"""Wraps `fit`, `evaluate`, `predict` and their `_on_batch` forms to record the running call."""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable

from tfdist._compat.calls import Call, is_running, METHODS, within
from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.patches import Patch, patch
from tfdist.comm.process_group import is_ours
from tfdist.data.datasets.iterator import RankIterator
from tfdist.integration.fit.callback_hooks import patch_callback_list
from tfdist.integration.fit.earlier_models import adopt_earlier_layers, check_same_strategy
from tfdist.integration.fit.failures import explaining_errors, is_raised_on_all_ranks, watching
from tfdist.integration.fit.lifecycle import Fit
from tfdist.integration.fit.step_captures import patch_step_captures
from tfdist.integration.fit.step_functions import step_function_for
from tfdist.integration.fit.unwrapped_model import check_distributed
from tfdist.integration.losses.losses import patch_custom_losses
from tfdist.integration.optimizers.scaled_rate import applying_rate
from tfdist.integration.rank_zero import unwrap_rank_zero_callbacks
from tfdist.integration.tracebacks import filter_traceback
from tfdist.integration.trackers.mlflow_runs import autolog_suspended
from tfdist.preemption.stopping import stopping_together


@patch(
    "tf.distribute tells a strategy neither the model nor the arguments of the method that runs, "
    "and Keras has no hook for it.",
    targets={
        "keras.Model": [
            "fit",
            "evaluate",
            "predict",
            "train_on_batch",
            "test_on_batch",
            "predict_on_batch",
        ]
    },
)
def patch_model_methods(patch: Patch) -> None:
    """Lets `current_call` know what runs, with its callbacks and its epoch iterator."""
    with autolog_suspended():
        for name in METHODS:
            patch.set(keras.Model, name, _wrapped(getattr(keras.Model, name)))
    patch_callback_list()
    patch_step_captures()
    if KERAS_3:  # each module imports only with its own Keras
        from tfdist.integration.fit.epochs_keras_3 import patch_epoch_iterator
    else:
        from tfdist.integration.fit.epochs_keras_2 import patch_epoch_iterator
    patch_epoch_iterator()


def _wrapped(method: Callable[..., object]) -> Callable[..., object]:
    name = method.__name__
    signature = inspect.signature(method)

    @functools.wraps(method)
    def run(self: keras.Model, *args: object, **kwargs: object) -> object:
        try:
            bound = signature.bind(self, *args, **kwargs)
        except TypeError:
            return method(self, *args, **kwargs)  # raises Keras's own error
        bound.apply_defaults()
        call = Call(name, self, bound.arguments)
        strategy = self.distribute_strategy
        check_same_strategy(self)
        patch_custom_losses(self)
        if name in ("fit", "train_on_batch"):
            adopt_earlier_layers(self)
            check_distributed(self)
        if name.endswith("_on_batch") and is_ours(strategy):  # they distribute no dataset
            strategy.extended.runner.agreement.reread_refused()
        if name == "train_on_batch" and is_ours(strategy):
            strategy.preflight.before_train_on_batch(call)
        if bound.arguments.get("verbose") == "auto" and not getattr(strategy, "is_chief", True):
            bound.arguments["verbose"] = 0
            call.is_silenced = True

        def run_keras() -> object:
            # The arguments are read late, since features replace the data and the callbacks.
            return method(*bound.args, **bound.kwargs)

        try:
            return Fit(call).run(run_keras) if name == "fit" else _run(call, run_keras)
        finally:
            _close_iterators(call)
            # A custom loop may call the `_on_batch` methods while it reads a dataset.
            if is_ours(strategy) and not is_running() and not name.endswith("_on_batch"):
                strategy.preflight.after_outermost_call()

    return filter_traceback(run)


def _run(call: Call, method: Callable[[], object]) -> object:
    """Runs a Keras method other than `fit`. The call may be nested in a `fit`, as validation is."""
    strategy = call.model.distribute_strategy
    with watching(call) as announce, contextlib.ExitStack() as stack:
        if call.method in ("evaluate", "predict") and is_ours(strategy):
            stack.enter_context(stopping_together(call))
            stack.callback(_restore_local_generators, call)
        stack.enter_context(within(call))
        try:
            with explaining_errors(strategy), step_function_for(call):
                unwrap_rank_zero_callbacks(call.arguments)
                if call.method != "train_on_batch":
                    return method()
                with applying_rate(call.model, only_if_shown=True):  # a batch hook may call it
                    return method()
        except BaseException as error:
            if not is_raised_on_all_ranks(error, call.model):
                announce(error)
            raise


def _close_iterators(call: Call) -> None:
    """Closes the iterators that a Keras method has created.

    After an error or a stop within an epoch, Keras leaves them in a reference cycle. They would
    keep their threads and buffers until a full garbage collection, or delay the process's exit.
    """
    for epochs in call.all_epochs:
        # Keras 3 may already hold the iterator of the next epoch.
        for name in ("iterator", "_current_iterator"):
            iterator = getattr(epochs, name, None)
            if isinstance(iterator, RankIterator):
                iterator.close()
    # After an error Keras 2 keeps it, and the next `fit` would validate on this one's data.
    if call.method == "fit" and hasattr(call.model, "_eval_data_handler"):
        del call.model._eval_data_handler


def _restore_local_generators(call: Call) -> None:
    torch_input = getattr(call.epochs, "torch_input", None)
    if torch_input is not None:
        torch_input.restore_local_generators()
