"""Runs code on the primary copies of variables, and mirrors its writes to the other copies.

A distributed variable has a copy on each device of the process. The primary copy is the one on the
first device.
"""

import contextlib
import contextvars
import functools
from collections.abc import Callable, Iterator, Sequence

import tensorflow as tf
from tensorflow.python.distribute import distribute_lib, distribute_utils
from tensorflow.python.eager import record
from tensorflow.python.eager.polymorphic_function.concrete_function import ConcreteFunction
from tensorflow.python.eager.polymorphic_function.polymorphic_function import Function
from tensorflow.python.ops.control_flow_ops import XLAControlFlowContext
from tensorflow.python.saved_model.save_context import in_save_context

from tfdist._compat.patches import Patch, patch
from tfdist._compat.variables import first_copy
from tfdist.attached import Field, Record
from tfdist.comm.process_group import is_ours

# The variables that `on_primary` will mirror when it ends, by id.
_pending: contextvars.ContextVar[dict[int, tf.Variable] | None] = contextvars.ContextVar(
    "tfdist_pending", default=None
)
# The uncompiled graph that is calling an XLA function; TensorFlow marks it as compiled meanwhile.
_caller: contextvars.ContextVar[tf.Graph | None] = contextvars.ContextVar(
    "tfdist_caller", default=None
)


class _GraphInfo(Record):
    """The variables whose other copies are stale after a graph has run, by id."""

    pending = Field[dict[int, tf.Variable]](factory=dict)


def is_outside_step(strategy: tf.distribute.Strategy) -> bool:
    """Returns whether a strategy is ours, and the caller is in none of its steps or updates."""
    if not is_ours(strategy) or strategy.extended.runner.context.step is not None:
        return False
    if distribute_lib.get_update_replica_id() is not None:
        return False
    # A job of one replica runs its steps without the step runner.
    return not tf.distribute.has_strategy() or tf.distribute.in_cross_replica_context()


@contextlib.contextmanager
def default_strategy() -> Iterator[None]:
    """Hides the current strategy from code that creates no variables."""
    distribute_lib._push_per_thread_mode(distribute_lib._get_default_replica_mode())
    try:
        yield
    finally:
        distribute_lib._pop_per_thread_mode()


@contextlib.contextmanager
def on_primary() -> Iterator[None]:
    """Directs assignments to primary copies, and mirrors each variable once at the end."""
    _patch_default_updates()
    pending: dict[int, tf.Variable] = {}
    token = _pending.set(pending)
    try:
        yield
    finally:
        _pending.reset(token)
        mirror(list(pending.values()))


def is_on_primary() -> bool:
    """Returns whether the caller is within `on_primary`."""
    return _pending.get() is not None


def uses_primary_only(strategy: tf.distribute.Strategy) -> bool:
    """Returns whether the caller may use only the primary copies of a strategy's variables.

    That holds within `on_primary`, and in a script's own XLA function, which runs on one device.
    """
    return is_on_primary() or _is_compiled_for_primary(strategy)


def _is_compiled_for_primary(strategy: tf.distribute.Strategy) -> bool:
    if tf.executing_eagerly() or in_save_context() or not is_outside_step(strategy):
        return False
    return len(strategy.extended.worker_devices) > 1 and _is_compiled()


def _is_compiled() -> bool:
    if tf.compat.v1.get_default_graph() is _caller.get():
        return False
    return tf.__internal__.get_enclosing_xla_context() is not None


def update_primary(
    variable: tf.Variable,
    fn: Callable[..., object],
    args: tuple[object, ...],
    kwargs: dict[str, object],
    group: bool,
) -> object:
    """Implements `StrategyExtended.update` on the primary copy alone."""
    primary = first_copy(variable)
    args, kwargs = distribute_utils.select_replica(0, (args, kwargs))
    with tf.device(primary.device), distribute_lib.UpdateContext(0):
        result = fn(primary, *args, **kwargs)
    if primary is not variable:
        mirror([variable])
    return result if group else (result,)


@patch(
    "Within an update of the default strategy, distributed variables cannot choose a copy.",
    targets={
        "tensorflow.python.distribute.distribute_lib._DefaultDistributionExtended": ["_update"]
    },
)
def _patch_default_updates(patch: Patch) -> None:
    cls = distribute_lib._DefaultDistributionExtended
    original = cls._update

    def update(
        self: tf.distribute.StrategyExtended,
        var: tf.Variable,
        fn: Callable[..., object],
        args: tuple[object, ...],
        kwargs: dict[str, object],
        group: bool,
    ) -> object:
        if is_on_primary():
            return update_primary(var, fn, args, kwargs, group)
        return original(self, var, fn, args, kwargs, group)

    patch.set(cls, "_update", update)


def mirror(variables: Sequence[tf.Variable]) -> None:
    """Copies the primary's value to the other copies of each distributed variable.

    If the caller may use only primary copies, the copying waits until `on_primary` ends or the XLA
    function returns.
    """
    if in_save_context():  # A SavedModel has one copy.
        return
    for variable in variables:
        if uses_primary_only(variable.distribute_strategy):
            _postponed()[id(variable)] = variable
        else:
            with record.stop_recording():
                variable.mirror_primary()


@contextlib.contextmanager
def mirroring(variables: Sequence[tf.Variable]) -> Iterator[None]:
    """Refreshes the primary copies of variables on entry, and mirrors them on exit.

    Use it around the call of a function that uses only the primary copies.
    """
    for variable in variables:
        if not in_save_context() and not uses_primary_only(variable.distribute_strategy):
            variable.refresh_primary()
    yield
    mirror(variables)


def function_graph() -> tf.Graph:
    """Returns the graph of the function being traced, also from within its branches and loops."""
    graph = tf.compat.v1.get_default_graph()
    while graph.is_control_flow_graph:
        graph = graph.outer_graph
    return graph


def _postponed() -> dict[int, tf.Variable]:
    """Returns the dictionary, by id, of the variables whose mirroring is postponed.

    Within `on_primary`, they are mirrored when that context ends. Otherwise they are mirrored after
    each call of the function that is being traced.
    """
    pending = _pending.get()
    if pending is not None:
        return pending
    graph = function_graph()
    return _GraphInfo(graph).pending


@patch(
    "An XLA function cannot write to other devices, and has no hook that runs after its calls.",
    targets={
        "tensorflow.python.eager.polymorphic_function.polymorphic_function.Function": ["__call__"],
        "tensorflow.python.eager.polymorphic_function.concrete_function.ConcreteFunction": [
            "_call_flat"
        ],
        "tensorflow.python.ops.control_flow_ops.XLAControlFlowContext": [
            "RequiresUniqueFunctionRetracing"
        ],
    },
)
def patch_xla_functions(patch: Patch) -> None:
    """Mirrors the variables that a script's XLA function has written, after each of its calls."""
    call_function = Function.__call__
    call_trace = ConcreteFunction._call_flat

    @functools.wraps(call_function)
    def note_caller(self: Function, /, *args: object, **kwargs: object) -> object:
        if not self._jit_compile or tf.executing_eagerly() or _is_compiled():
            return call_function(self, *args, **kwargs)
        token = _caller.set(tf.compat.v1.get_default_graph())
        try:
            return call_function(self, *args, **kwargs)
        finally:
            _caller.reset(token)

    @functools.wraps(call_trace)
    def call_and_mirror(self: ConcreteFunction, *args: object, **kwargs: object) -> object:
        if not _GraphInfo.pending.is_set(self.graph):
            return call_trace(self, *args, **kwargs)
        with mirroring(list(_GraphInfo(self.graph).pending.values())):
            return call_trace(self, *args, **kwargs)

    def needs_own_traces(self: XLAControlFlowContext) -> bool:
        # An earlier trace of a nested function may write to all devices.
        return _is_compiled_for_primary(tf.distribute.get_strategy())

    patch.set(Function, "__call__", note_caller)
    patch.set(ConcreteFunction, "_call_flat", call_and_mirror)
    patch.set(XLAControlFlowContext, "RequiresUniqueFunctionRetracing", needs_own_traces)


def before_each_call(callback: Callable[[], None]) -> None:
    """Runs a callback before each call of the function being traced; in eager code, at once."""
    if not tf.inside_function():
        callback()
        return
    with tf.init_scope():
        unused = tf.zeros([])

    def run() -> tf.Tensor:
        callback()
        return unused

    graph = function_graph()
    with graph.as_default():
        graph.capture_call_time_value(
            run, tf.TensorSpec([]), f"tfdist_callback_{id(run)}", default_value=unused
        )
