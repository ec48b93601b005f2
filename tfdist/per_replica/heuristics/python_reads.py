"""Records what user code reads from a step's tensors, where the analysis cannot follow it."""

import contextlib
import sys
from collections.abc import Callable, Iterator

import tensorflow as tf
from tensorflow.python.distribute import values_util
from tensorflow.python.eager import execute
from tensorflow.python.framework import ops
from tensorflow.python.ops import array_ops
from tensorflow.python.ops.ragged import segment_id_ops

from tfdist._compat.patches import Patch
from tfdist.graph.user_code import is_library_module
from tfdist.per_replica.dataflow.corrector import current_corrector
from tfdist.per_replica.dataflow.operations import declare_row_ids
from tfdist.per_replica.dataflow.replica_count import as_tensor
from tfdist.per_replica.step_state import StepState

_READS = ("shape", "numpy", "__len__", "__float__", "__int__")


@contextlib.contextmanager
def _patched(*replacements: tuple[object, str, object]) -> Iterator[None]:
    """Replaces attributes for one step only, since the replacements slow down every tensor."""

    def install(patch: Patch) -> None:
        for replacement in replacements:
            patch.set(*replacement)

    scoped = Patch(install, "TensorFlow has no hook for what Python reads from a tensor.")
    scoped()
    try:
        yield
    finally:
        scoped.undo()


def _is_called_by_user() -> bool:
    """Returns whether the caller's caller is user code, skipping helpers like `keras.ops.shape`."""
    frame = sys._getframe(2)
    while (
        frame.f_back is not None
        and frame.f_code.co_name in ("shape", "int_shape", "size", "ndim")
        and tf.executing_eagerly()
    ):
        frame = frame.f_back
    return not is_library_module(frame.f_globals.get("__name__", ""))


def recording_batch_size_reads(step: StepState) -> contextlib.AbstractContextManager[None]:
    """Records reads of `x.shape[0]` in a graph whose batch size is hidden."""
    original = tf.TensorShape.__getitem__

    def length(shape: tf.TensorShape, key: int | slice) -> object:
        dimension = original(shape, key)
        if dimension is None and key == 0 and _is_called_by_user():
            step.has_read_sizes = True
        return dimension

    return _patched((tf.TensorShape, "__getitem__", length))


def recording_eager_reads(step: StepState) -> contextlib.AbstractContextManager[None]:
    """Records shapes and values that are read, and branches that are chosen by the local batch."""
    cls = ops._EagerTensorBase
    size = array_ops.size_internal
    truth = cls.__bool__
    to_row_ids = segment_id_ops.row_splits_to_segment_ids

    def recording(read: Callable[[tf.Tensor], object]) -> Callable[[tf.Tensor], object]:
        def wrapper(tensor: tf.Tensor) -> object:
            step.has_read_sizes |= _is_called_by_user()
            return read(tensor)

        return wrapper

    def branching(tensor: tf.Tensor) -> bool:
        current = current_corrector()
        if current is not None and _is_called_by_user() and not current.peek(tensor).is_invariant:
            step.branched.add(values_util.get_current_replica_id_as_int())
            current.replica.warn(
                "Python chooses a path by the replica's samples, after which nothing is all-reduced"
            )
        return truth(tensor)

    # Eagerly, `tf.size` makes a constant of a shape in Python, where it could not be followed.
    def size_by_op(
        value: object, name: str | None = None, optimize: bool = True, out_type: tf.DType = tf.int32
    ) -> tf.Tensor:
        if isinstance(value, cls) and tf.executing_eagerly():
            return tf.raw_ops.Size(input=value, out_type=out_type)
        return size(value, name, optimize, out_type)

    # Eager operations have no names, by which the sums of ragged rows could be recognized.
    def row_ids(*args: object, **kwargs: object) -> tf.Tensor:
        return declare_row_ids(to_row_ids(*args, **kwargs))

    # TensorFlow 2.15 converts the Python operand of an eager product in C++, where the number of
    # replicas is not recognized.
    def converting(
        multiply: Callable[[tf.Tensor, object], tf.Tensor],
    ) -> Callable[[tf.Tensor, object], tf.Tensor]:
        return lambda tensor, other: multiply(tensor, as_tensor(other, tensor.dtype))

    replacements: list[tuple[object, str, object]] = [
        (tf.Tensor, name, converting(vars(tf.Tensor)[name])) for name in ("__mul__", "__rmul__")
    ]
    for name in _READS:
        original = vars(cls)[name]
        if isinstance(original, property):
            replacements.append((cls, name, property(recording(original.__get__))))
        else:
            replacements.append((cls, name, recording(original)))

    return _patched(
        *replacements,
        (cls, "__bool__", branching),
        (array_ops, "size_internal", size_by_op),
        (segment_id_ops, "row_splits_to_segment_ids", row_ids),
        # Operations that miss the fast path must reach the `Recorder` too.
        (execute, "execute", execute.execute_with_callbacks),
    )
