"""The replicas and variables of a strategy, as `tfdist.spmd` sees them."""

import dataclasses
import weakref
from collections.abc import Callable

import tensorflow as tf
from tensorflow.python.distribute.values import PerReplica, SyncOnReadVariable

from tfdist.attached import Field, Record
from tfdist.data.batches import shard_bounds
from tfdist.spmd.program import Locals
from tfdist.spmd.resharding import Number, on_host
from tfdist.step.context import StepContext
from tfdist.step.outputs import AllReduce
from tfdist.step.step import Step


class _HandleInfo(Record):
    """The distributed variable that a handle belongs to."""

    copy_of = Field[weakref.ref[tf.Variable] | None](None)


class GroupMesh:
    """Implements `spmd.resharding.Mesh` for one step."""

    def __init__(self, context: StepContext, step: Step, all_reduce: AllReduce) -> None:
        self._group = context.group
        self._step = step
        self._all_reduce = all_reduce
        self.seed_offset = context.seed_offset
        self.devices = tf.distribute.get_strategy().extended.worker_devices
        with on_host():
            indices, size = self._group.local_shards()
            self.indices = [as_number(index) for index in indices]
            self.size = as_number(size)

    def bounds(self, total: Number, replica: int) -> tuple[Number, Number]:
        return shard_bounds(total, self.indices[replica], self.size)

    def all_reduce(self, values: list[Locals]) -> list[Locals]:
        # Compression residuals are found by this count, which must not depend on the plan.
        with tf.device(None), self._step.override(num_reductions=self._step.num_reductions):
            totals = self._all_reduce([[_as_real(term) for term in terms] for terms in values])
            if len(self.devices) == 1:
                copies = [[total] for total in totals]
            else:
                destination = PerReplica([_scalar_on(device) for device in self.devices])
                mirrored = self._group.mirror(totals, [destination] * len(totals))
                copies = [list(total.values) for total in mirrored]  # type: ignore[union-attr]

        results = []
        for terms, sums in zip(values, copies, strict=True):
            results.append([_from_real(total, terms[0].dtype) for total in sums])
        return results

    def all_gather(self, tensors: Locals) -> tf.Tensor:
        if any(tensor.shape.rank is None for tensor in tensors):  # backends need the rank
            sample_shape = tf.shape(tensors[0])[1:]
            width = tf.reduce_prod(sample_shape)
            rows = self.all_gather([tf.reshape(x, [tf.shape(x)[0], width]) for x in tensors])
            return tf.reshape(rows, tf.concat([tf.shape(rows)[:1], sample_shape], 0))
        self._step.record_gather(tensors[0].dtype)
        gathered = self._group.all_gather_samples([_as_real(tensor) for tensor in tensors])
        return _from_real(gathered, tensors[0].dtype)


def as_number(count: int | tf.Tensor) -> Number:
    """Returns a count as a Python integer if it is static, or else as an int32 tensor."""
    static = count if isinstance(count, int) else tf.get_static_value(count)
    return tf.cast(count, tf.int32) if static is None else int(static)


def _scalar_on(device: str) -> tf.Tensor:
    with tf.device(device):
        return tf.zeros([])


def _as_real(tensor: tf.Tensor) -> tf.Tensor:
    """Converts a tensor to a dtype that all backends can send."""
    if tensor.dtype.is_complex:
        return tf.stack([tf.math.real(tensor), tf.math.imag(tensor)], -1)
    return tf.cast(tensor, tf.float32) if tensor.dtype == tf.bfloat16 else tensor


def _from_real(tensor: tf.Tensor, dtype: tf.DType) -> tf.Tensor:
    if dtype.is_complex:
        return tf.complex(tensor[..., 0], tensor[..., 1])
    return tensor if tensor.dtype == dtype else tf.cast(tensor, dtype)


@dataclasses.dataclass(eq=False)
class DistributedVariable:
    """Implements `spmd.program.Variable`.

    Attributes:
        publish: Reduces the variables that the step has written so far.
    """

    variable: tf.Variable
    step: Step
    publish: Callable[[], None]

    @property
    def dtype(self) -> tf.DType:
        return self.variable.dtype

    @property
    def is_summed(self) -> bool:
        is_on_read = isinstance(self.variable, SyncOnReadVariable)
        return is_on_read and self.variable.aggregation == tf.VariableAggregation.SUM

    def record_write(self) -> None:
        self.step.written.setdefault(id(self.variable), self.variable)

    def read_total(self) -> tf.Tensor:
        with tf.device(None):
            if id(self.variable) in self.step.written:
                self.publish()
            return self.variable._get_cross_replica()


def register_copies(variable: tf.Variable) -> None:
    """Lets `variable_of` find a distributed variable.

    TensorFlow's own reference is missing for variables that a `tf.function` has created.
    """
    for copy in variable.values:
        _HandleInfo(copy.handle).copy_of = weakref.ref(variable)


def variable_of(handle: tf.Tensor) -> tf.Variable | None:
    """Returns the distributed variable that a handle belongs to; None for any other tensor."""
    reference = _HandleInfo(handle).copy_of
    return None if reference is None else reference()
