"""Keeps collectives on one thread, since ranks match them by their order.

Threads are scheduled differently on each rank. So collectives from several threads, such as those
of an input pipeline, would run in different orders.
"""

import contextvars
import functools
import threading

import tensorflow as tf
from tensorflow.python.data.ops.structured_function import StructuredFunctionWrapper
from tensorflow.python.eager.polymorphic_function.concrete_function import ConcreteFunction

from tfdist._compat.patches import Patch, patch
from tfdist.attached import Field, Record
from tfdist.errors import UsageError

_owner = threading.main_thread()
_is_in_dataset = contextvars.ContextVar("tfdist_traces_dataset_function", default=False)


class _GraphInfo(Record):
    """What tfdist attaches to a graph: whether it contains a collective."""

    communicates = Field[bool](False)


def claim_thread() -> None:
    """Makes the calling thread the one that may run collectives."""
    global _owner
    _owner = threading.current_thread()


def check_thread(call: str) -> None:
    """Raises if `call` is made in a dataset, or on another thread than the one of `hvd.init`."""
    if _is_in_dataset.get() or threading.current_thread() is not _owner:
        raise UsageError(
            "Only the thread that called `hvd.init` may run collectives, so none can be in a "
            "dataset, or in a generator that Keras reads. Move this one to "
            "the step, the training loop or a callback.",
            call=call,
            thread="tf.data" if _is_in_dataset.get() else threading.current_thread().name,
        )


def mark_current_graph() -> None:
    """Notes that the functions being traced have a collective, so that their calls are checked."""
    graph = tf.compat.v1.get_default_graph()
    while graph.building_function:
        _GraphInfo(graph).communicates = True
        graph = graph.outer_graph


@patch(
    "In a Horovod script, another thread or a dataset could run a traced collective, which would "
    "collide with those of the step.",
    targets={
        "tensorflow.python.data.ops.structured_function.StructuredFunctionWrapper": ["__init__"],
        "tensorflow.python.eager.polymorphic_function.concrete_function.ConcreteFunction": [
            "_call_flat"
        ],
    },
)
def patch_thread_checks(patch: Patch) -> None:
    """Applies `check_thread` to calls of traced functions, and to the functions of datasets."""
    original_trace = StructuredFunctionWrapper.__init__
    original_call = ConcreteFunction._call_flat

    @functools.wraps(original_trace)
    def trace(
        self: StructuredFunctionWrapper,
        func: object,
        transformation_name: str,
        *args: object,
        **kwargs: object,
    ) -> None:
        token = _is_in_dataset.set(_is_in_dataset.get() or not _is_loop(transformation_name))
        try:
            original_trace(self, func, transformation_name, *args, **kwargs)
        finally:
            _is_in_dataset.reset(token)

    @functools.wraps(original_call)
    def call(self: ConcreteFunction, *args: object, **kwargs: object) -> object:
        if _GraphInfo(self.graph).communicates:
            check_thread(f"the tf.function {self.graph.name}")
            mark_current_graph()
        return original_call(self, *args, **kwargs)

    patch.set(StructuredFunctionWrapper, "__init__", trace)
    patch.set(ConcreteFunction, "_call_flat", call)


def _is_loop(transformation: str) -> bool:
    """Returns whether a transformation may be what AutoGraph makes of `for batch in dataset`.

    Such a loop may run collectives, since the calling thread waits until it ends.
    """
    is_scan = transformation == "Dataset.scan()"
    return transformation == "reduce()" or (is_scan and not tf.executing_eagerly())
