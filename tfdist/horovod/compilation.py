"""Lets a `tf.function` with `jit_compile=True` hold collectives, as Keras 3's step does on GPUs.

XLA cannot compile a collective. So such a function is traced before its first call, and the trace
is searched for collectives. If there are any, the function is called through `run_compiled`, which
compiles the segments between them separately.
"""

import contextvars
import functools
import logging
import weakref
from collections.abc import Callable

import tensorflow as tf
from tensorflow.python.eager.polymorphic_function.polymorphic_function import Function
from tensorflow.python.ops.control_flow_util import GraphOrParentsInXlaContext

from tfdist._compat.patches import Patch, patch
from tfdist.attached import Field, Record
from tfdist.errors import CompilationError
from tfdist.horovod.job import connect
from tfdist.xla.compiler import run_compiled
from tfdist.xla.scopes import is_compiled, XlaInfo

_log = logging.getLogger(__name__)
_in_first_trace = contextvars.ContextVar("tfdist_traces_xla_function", default=False)


class _FunctionInfo(Record):
    """A `tf.function` with `jit_compile=True` that has been called."""

    in_segments = Field[Function | None]()
    """What is called in its place; None if it has no collective."""


def prepare_collective() -> None:
    """Marks the XLA function that is being traced, if any, as one to cut into segments."""
    if not _is_in_xla() or is_compiled():
        return
    if not _in_first_trace.get():
        raise CompilationError(
            "A function with `jit_compile=True` may have collectives only if its first call has "
            "one, and it cannot be exported. Move this collective out of the function.",
            function=tf.compat.v1.get_default_graph().name,
        )
    graph = tf.compat.v1.get_default_graph()
    while GraphOrParentsInXlaContext(graph):
        XlaInfo(graph).compiled_devices = (connect().device,)
        graph = graph.outer_graph


@patch(
    "In a Horovod script, XLA would compile a step with its collectives, and a graph would turn "
    "`RankMismatchError` into an error of TensorFlow.",
    targets={
        "tensorflow.python.eager.polymorphic_function.polymorphic_function.Function": ["__call__"]
    },
)
def patch_function_calls(patch: Patch) -> None:
    """Compiles functions around their collectives, and restores the type of a barrier's error."""
    original = Function.__call__

    @functools.wraps(original)
    def call(self: Function, /, *args: object, **kwargs: object) -> object:
        function = self
        if self._jit_compile and not tf.config.functions_run_eagerly() and not _is_in_xla():
            if not _FunctionInfo.in_segments.is_set(self):
                _trace_first(self, args, kwargs)
            function = _FunctionInfo(self).in_segments or self
        try:
            return original(function, *args, **kwargs)
        except tf.errors.OpError as error:
            mismatch = connect().mismatch
            if mismatch is None or str(mismatch) not in error.message:
                raise
            raise mismatch.with_traceback(None) from None

    patch.set(Function, "__call__", call)


def _is_in_xla() -> bool:
    if tf.executing_eagerly():
        return False
    return is_compiled() or GraphOrParentsInXlaContext(tf.compat.v1.get_default_graph())


def _trace_first(function: Function, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
    token = _in_first_trace.set(True)
    try:
        graph = function.get_concrete_function(*args, **kwargs).graph
    finally:
        _in_first_trace.reset(token)
    _FunctionInfo(function).in_segments = _in_segments(function) if is_compiled(graph) else None


def _in_segments(function: Function) -> Function:
    """Returns a `tf.function` that runs `function`, compiled in segments between collectives."""
    traced: Callable[..., object] = weakref.proxy(function)  # it owns the result

    def call(*args: object, **kwargs: object) -> object:
        return run_compiled(
            lambda: traced(*args, **kwargs),
            [connect().device],
            "auto",
            functools.partial(_log.warning, "A step runs uncompiled, since %s."),
        )

    return tf.function(
        tf.__internal__.decorator.make_decorator(function.python_function, call),
        input_signature=function.input_signature,
        autograph=False,
        reduce_retracing=function._reduce_retracing,
    )
