"""Wraps `fit`, `evaluate`, `predict` and their `_on_batch` forms to record the running call."""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import Callable, Iterator

import tensorflow as tf

from tfdist._compat.calls import Call, METHODS, within
from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.patches import Patch, patch
from tfdist.comm.backends.local import LocalControlPlane
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.process_group import is_ours
from tfdist.data.diagnosis import reads_data
from tfdist.errors import CompilationError
from tfdist.integration.fit.callback_hooks import patch_callback_list
from tfdist.integration.fit.earlier_models import adopt_earlier_layers, check_same_strategy
from tfdist.integration.fit.start_progress import reporting_start
from tfdist.integration.fit.step_functions import step_function_for
from tfdist.integration.fit.unwrapped_model import check_distributed
from tfdist.integration.losses.losses import patch_custom_losses
from tfdist.integration.optimizers.scaled_rate import applying_rate
from tfdist.integration.tracebacks import filter_traceback
from tfdist.integration.trackers.mlflow_runs import autolog_suspended
from tfdist.preemption.handler import PreemptionHandler
from tfdist.preemption.stopping import Stopper, stopper_of
from tfdist.step.runner import runner_of
from tfdist.xla.compiler import is_compiler_failure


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
    if KERAS_3:  # each module imports only with its own Keras
        from tfdist.integration.fit.epochs_keras_3 import patch_epoch_iterator
    else:
        from tfdist.integration.fit.epochs_keras_2 import patch_epoch_iterator
    patch_epoch_iterator()


def _wrapped(method: Callable[..., object]) -> Callable[..., object]:
    # Imported late because it subclasses Keras: see `_compat/keras_version.py`.
    from tfdist.integration.fit.file_callbacks import file_callbacks_once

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
        if name == "train_on_batch" and is_ours(strategy):
            strategy.preflight.before_train_on_batch(call)
        if bound.arguments.get("verbose") == "auto" and not getattr(strategy, "is_chief", True):
            bound.arguments["verbose"] = 0
            call.is_silenced = True

        is_our_fit = name == "fit" and is_ours(strategy)
        with _supervised(call) as announce:
            if is_our_fit:
                strategy.preflight.before_fit(bound.arguments)
            with within(call), contextlib.ExitStack() as files:
                try:
                    with _explaining_errors(strategy), step_function_for(call):
                        files.enter_context(file_callbacks_once(call))
                        if name == "train_on_batch":  # a batch hook may call it
                            files.enter_context(applying_rate(self, only_if_shown=True))
                        result = method(*bound.args, **bound.kwargs)
                        files.close()
                except BaseException as error:
                    # After Ctrl-C all ranks reach this handler, and can gather what the script may
                    # save.
                    is_shared = _is_raised_on_all_ranks(error, self)
                    if not is_shared:
                        # Announce first: closing the files waits for a checkpoint being written.
                        announce(error)
                    if is_our_fit:
                        strategy.preflight.after_fit(self, completed=is_shared)
                    raise
                if is_our_fit:
                    strategy.preflight.after_fit(self, completed=True)
        return result

    return filter_traceback(run)


def _is_raised_on_all_ranks(error: BaseException, model: keras.Model) -> bool:
    stopper = stopper_of(model)
    return stopper is not None and stopper.ctrl_c.has_raised_on_all_ranks(error)


@contextlib.contextmanager
def _supervised(call: Call) -> Iterator[Callable[[BaseException], None]]:
    """Watches a method for stalled and failed ranks and for Ctrl-C, and a `fit` for preemption too.

    Yields the function from `Monitor.watching` that announces an error.
    """
    strategy = call.model.distribute_strategy

    def is_in_step(error: BaseException) -> bool:
        if isinstance(error, tf.errors.OpError):
            return not reads_data(str(error.__cause__ or error))
        return isinstance(error, CompilationError) or bool(call.model.run_eagerly)

    with contextlib.ExitStack() as stack:
        announce = None
        if is_ours(strategy):
            monitor = strategy._coordinator.monitor
            backend = runner_of(strategy).group._global_executor._backend
            monitor.graphs_can_block = backend.transport is None or backend is not backend.host
            announce = stack.enter_context(monitor.watching(call.method, is_in_step))
            has_peers = runner_of(strategy).group.global_world.has_peers
            if has_peers and call.method in ("fit", "evaluate", "predict"):
                stack.enter_context(Stopper(call, strategy._coordinator).running())
            if call.method in ("evaluate", "predict"):
                stack.callback(_restore_local_generators, call)
        if call.method == "fit":
            if is_ours(strategy):
                coordinator = strategy._coordinator
                stack.enter_context(reporting_start(is_chief=strategy.is_chief))
            else:
                coordinator = Coordinator(LocalControlPlane())
            stack.enter_context(PreemptionHandler(call, coordinator).running())
        yield announce or (lambda error: None)


def _restore_local_generators(call: Call) -> None:
    torch_input = getattr(call.epochs, "torch_input", None)
    if torch_input is not None:
        torch_input.restore_local_generators()


@contextlib.contextmanager
def _explaining_errors(strategy: tf.distribute.Strategy) -> Iterator[None]:
    """Explains TensorFlow errors caused by mismatched ranks, compilation or an unreadable batch."""
    try:
        yield
    except tf.errors.OpError as error:
        if not is_ours(strategy):
            raise
        runner = runner_of(strategy)
        mismatch = runner.group.mismatch_in(error.message)
        if mismatch:
            raise mismatch.with_traceback(None) from None
        if "RankMismatchError" in error.message:
            strategy._coordinator.monitor.interrupt.check()
        if is_compiler_failure(error):
            message = (
                "XLA has failed to compile the step; the error above says why. Compile the model "
                "with jit_compile=False."
            )
            raise CompilationError(message, error=type(error).__name__) from error
        if not reads_data(error.message):
            raise
        message = runner.inputs.explain_failure(error.message, is_split=runner.options.shard_input)
        raise type(error)(error.node_def, error.op, message) from error
