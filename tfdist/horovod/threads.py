"""Keeps collectives on one thread, since ranks match them by their order.

The threads of a process, and those of its input pipeline, take turns differently on each rank.
"""

import contextvars
import functools
import threading

from tensorflow.python.data.ops.structured_function import StructuredFunctionWrapper

from tfdist._compat.patches import Patch, patch
from tfdist.errors import UsageError

_owner = threading.main_thread()
_is_in_dataset = contextvars.ContextVar("tfdist_traces_dataset_function", default=False)


def claim_thread() -> None:
    """Makes the calling thread the one that may run collectives."""
    global _owner
    _owner = threading.current_thread()


def check_thread(call: str) -> None:
    """Refuses a collective that another thread would run."""
    if _is_in_dataset.get() or threading.current_thread() is not _owner:
        raise UsageError(
            "Only the thread that called `hvd.init` may run collectives, so none can be in a "
            "dataset, in a generator that Keras reads, or in a `tf.py_function`. Move this one to "
            "the step, the training loop or a callback.",
            call=call,
            thread="tf.data" if _is_in_dataset.get() else threading.current_thread().name,
        )


@patch(
    "In a Horovod script, a collective in a dataset's function would run on the threads of "
    "tf.data, and collide with those of the step.",
    targets={
        "tensorflow.python.data.ops.structured_function.StructuredFunctionWrapper": ["__init__"]
    },
)
def patch_dataset_functions(patch: Patch) -> None:
    """Lets `check_thread` know that a dataset's function is being traced."""
    original = StructuredFunctionWrapper.__init__

    @functools.wraps(original)
    def trace(self: StructuredFunctionWrapper, *args: object, **kwargs: object) -> None:
        token = _is_in_dataset.set(True)
        try:
            original(self, *args, **kwargs)
        finally:
            _is_in_dataset.reset(token)

    patch.set(StructuredFunctionWrapper, "__init__", trace)
