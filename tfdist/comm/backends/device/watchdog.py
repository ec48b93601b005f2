"""The time-out of collectives between devices."""

import contextlib
import faulthandler
import functools
import logging
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from types import FrameType
from typing import NamedTuple, TypeVar

import tensorflow as tf
from tensorflow.python.eager import context

from tfdist.cluster.events import shown_at_once
from tfdist.cluster.launch import timeout_s
from tfdist.comm.health.activity import current_frames
from tfdist.comm.tensors import host_variable
from tfdist.xla.scopes import outside_xla, without_gpu_wait

_log = logging.getLogger(__name__)
_Result = TypeVar("_Result")

TIMEOUT = "TFDIST_COLLECTIVE_TIMEOUT_S"
_DEFAULT_TIMEOUT_S = 600  # as PyTorch's for NCCL
_DEFAULT_STARTUP_TIMEOUT_S = 120  # no rank compiles a step then
_DEVICES_PER_STARTUP_S = 4  # NCCL takes minutes to connect thousands of GPUs
_EXIT_AFTER_S = 30.0
_POLL_S = 0.5
_STDERR = 2


class _Progress(NamedTuple):
    """What the graph has recorded in host variables about its collectives.

    `started` counts the collectives so far. `pending` identifies the unfinished one, or is 0.
    """

    started: int
    pending: int


class Watchdog:
    """A thread that aborts a collective which does not finish.

    TensorFlow's own time-out would start a thread for each call, which sleeps for the whole time.

    Instead, the graph writes to host variables when the kernels of a collective's inputs are
    queued, and again when the collective has finished. Only control edges lead to these writes, and
    no device waits for them. Compiling, and waiting for a busy peer in the barrier, come before the
    first write, so they do not count towards the time-out.
    """

    def __init__(self) -> None:
        self.timeout_s = 0.0
        self._startup_timeout_s: float | None = None  # set while the job starts up
        self._numbers: dict[str, int] = {}  # of the collectives' names, from 1
        self._started = host_variable(0, tf.int64)
        self._pending = host_variable(0, tf.int64)
        self._eager_threads: set[int] = set()
        threading.Thread(target=self._run, daemon=True, name="tfdist-collective-watchdog").start()

    def watch(
        self, name: str, inputs: Sequence[tf.Tensor], collective: Callable[[], _Result]
    ) -> _Result:
        """Runs or traces a collective under the time-out."""
        if not self.timeout_s:
            return collective()
        _note(tf.raw_ops.AssignAddVariableOp, self._started, 1, inputs)
        number = self._numbers.setdefault(name, len(self._numbers) + 1)
        _note(tf.raw_ops.AssignVariableOp, self._pending, number, inputs)
        if tf.executing_eagerly():
            self._eager_threads.add(threading.get_ident())
        try:
            result = collective()
        finally:
            self._eager_threads.discard(threading.get_ident())
        _note(tf.raw_ops.AssignVariableOp, self._pending, 0, tf.nest.flatten(result))
        return result

    @contextlib.contextmanager
    def starting_up(self, num_devices: int) -> Iterator[None]:
        """Applies `startup_timeout_s` to the collectives in this block."""
        self._startup_timeout_s = startup_timeout_s(num_devices)
        try:
            yield
        finally:
            self._startup_timeout_s = None

    @property
    def _limit_s(self) -> float:
        return self.timeout_s if self._startup_timeout_s is None else self._startup_timeout_s

    def _calls(self) -> set[FrameType]:
        """Returns the calls into TensorFlow that are running.

        A failed step may leave a collective recorded as pending, but its call is no longer running.
        """
        return {
            frame
            for thread, frame in current_frames().items()
            if thread in self._eager_threads or frame.f_code.co_name == "quick_execute"
        }

    def _progress(self) -> _Progress:
        with tf.device("CPU:0"):
            notes = self._started, self._pending
            return _Progress(*(int(note.numpy()) for note in notes))

    def _run(self) -> None:
        while True:
            time.sleep(_POLL_S)
            if self._calls():
                self._follow(self._progress())

    def _follow(self, progress: _Progress) -> None:
        """Returns once the pending collective, if there is one, has finished or was aborted."""
        time.sleep(_POLL_S)  # before it holds any frame, whose tensors would outlive their step
        calls = self._calls()
        if not self.timeout_s or not progress.pending:
            return
        waited_s = 0.0
        while calls & self._calls() and self._progress() == progress:
            waited_s += _POLL_S  # not by the clock: a scheduler may suspend the whole job
            if waited_s > self._limit_s:
                self._abort(list(self._numbers)[progress.pending - 1], calls)
                return
            time.sleep(_POLL_S)

    def _abort(self, name: str, calls: set[FrameType]) -> None:
        cause = "a rank, a GPU or the network hangs"
        if self._startup_timeout_s is not None:
            cause = (
                "this is the start-up check, so the devices probably cannot reach each other. The "
                "usual causes are a firewall, a wrong NCCL_SOCKET_IFNAME, and faulty peer-to-peer "
                "access, which NCCL_P2P_DISABLE=1 avoids. On a GPU that is newer than TensorFlow, "
                "the driver may still be compiling kernels"
            )
        message = (
            f"The collective {name} has not finished within {self._limit_s:g} s: {cause}. Look at "
            "the output of the other ranks, with NCCL_DEBUG=INFO; if it is only slow, raise "
            f"{TIMEOUT}, or set it to 0."
        )
        with shown_at_once():  # the stack traces below can fill all of a rank's last lines
            _log.error("%s", message)
        # Horovod's operations cannot be aborted, and NCCL's abort may block. This timer
        # does not need the interpreter's lock.
        faulthandler.dump_traceback_later(_EXIT_AFTER_S, exit=True, file=_STDERR)
        context.context().abort_collective_ops(tf.errors.DEADLINE_EXCEEDED, message)
        while calls & self._calls():
            time.sleep(_POLL_S)
        faulthandler.cancel_dump_traceback_later()


_shared = functools.cache(Watchdog)


def start_watchdog() -> Watchdog:
    """Returns the one watchdog of this process, with the time-out that the environment gives."""
    _shared().timeout_s = timeout_s(os.environ, TIMEOUT, _DEFAULT_TIMEOUT_S)
    return _shared()


def startup_timeout_s(num_devices: int) -> float:
    """Returns the time-out of the first collectives of a job with this many devices in all."""
    default_s = _DEFAULT_STARTUP_TIMEOUT_S + num_devices // _DEVICES_PER_STARTUP_S
    return timeout_s(os.environ, TIMEOUT, default_s)


def _note(
    assign: Callable[..., object], variable: tf.Variable, value: int, after: Sequence[tf.Tensor]
) -> None:
    with outside_xla(), without_gpu_wait(), tf.device("CPU:0"):
        constant = tf.constant(value, tf.int64)
        with tf.control_dependencies(list(after)):
            assign(resource=variable.handle, value=constant)
