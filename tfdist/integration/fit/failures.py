"""Tells the other ranks that a Keras method has failed, and explains TensorFlow's errors."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

import tensorflow as tf

from tfdist._compat.calls import Call
from tfdist._compat.keras_version import keras
from tfdist.attached import Field, Record
from tfdist.comm.process_group import is_ours
from tfdist.data.checks.diagnosis import reads_data
from tfdist.errors import CompilationError
from tfdist.preemption.stopping import stopper_of
from tfdist.step.runner import runner_of
from tfdist.xla.compiler import is_compiler_failure


class _ErrorInfo(Record):
    """What tfdist attaches to a TensorFlow error: whether it already has an explanation."""

    is_explained = Field[bool](False)


@contextlib.contextmanager
def watching(call: Call) -> Iterator[Callable[[BaseException], None]]:
    """Watches for stalled and failed ranks while a Keras method runs.

    Yields a function that the caller uses to tell the other ranks of an error in that method.
    """
    strategy = call.model.distribute_strategy
    if not is_ours(strategy):
        yield lambda error: None
        return

    def is_in_step(error: BaseException) -> bool:
        if isinstance(error, tf.errors.OpError):
            source = error.__cause__ or error
            return _ErrorInfo(source).is_explained or not reads_data(str(source))
        return isinstance(error, CompilationError) or bool(call.model.run_eagerly)

    monitor = strategy._coordinator.monitor
    backend = runner_of(strategy).group._global_executor._backend
    monitor.graphs_can_block = backend.transport is None or backend is not backend.host
    with monitor.watching(call.method, is_in_step) as announce:
        yield announce


def is_raised_on_all_ranks(error: BaseException, model: keras.Model) -> bool:
    """Returns whether the ranks have agreed to raise an error, as they do for Ctrl-C."""
    stopper = stopper_of(model)
    return stopper is not None and stopper.ctrl_c.has_raised_on_all_ranks(error)


@contextlib.contextmanager
def explaining_errors(strategy: tf.distribute.Strategy) -> Iterator[None]:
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
        # An error of validation passes through `evaluate`, and then through `fit`.
        if _ErrorInfo(error).is_explained or not reads_data(error.message):
            raise
        message = runner.inputs.explain_failure(error.message)
        explained = type(error)(error.node_def, error.op, message)
        _ErrorInfo(explained).is_explained = True
        raise explained from error
