"""Tensor collectives through host memory, for backends that send NumPy arrays."""

from collections.abc import Callable, Iterable, Sequence

import numpy as np
import tensorflow as tf

from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.p2p.buffer_pool import BufferPool
from tfdist.comm.backends.p2p.plan_runner import PlannedAllReduce, PlanRunner
from tfdist.comm.backends.p2p.transport import Transport
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.plans.ring import ring, ring_all_gather, ring_reduce_scatter


class HostBackend(Backend):
    """A backend that passes tensors as NumPy arrays through `tf.numpy_function`.

    On GPUs each tensor is copied to the host and back.

    Args:
        name: The value of `communicator=`, such as "mpi".
        control: Carries all-gathers and small all-reduces.
        transport: Point-to-point messages. In an elastic job, it and `control` have
            `connect(ranks)`.
        all_reduce_array: The library's own all-reduce. Defaults to a ring all-reduce over
            `transport`.
    """

    in_order = True
    transport: Transport

    def __init__(
        self,
        name: str,
        control: ControlPlane,
        transport: Transport,
        all_reduce_array: Callable[[np.ndarray], np.ndarray] | None = None,
    ) -> None:
        self.name = name
        self.control = control
        self.transport = transport
        self._all_reduce: Callable[[np.ndarray], np.ndarray] = (
            all_reduce_array or self._ring_all_reduce
        )
        self._update_size()

    def _ring_all_reduce(self, array: np.ndarray) -> np.ndarray:
        # The ring works in place, so it gets the copy that `flatten` makes.
        return self._ring(array.flatten()).reshape(array.shape)

    def reconnect(self, ranks: Sequence[int]) -> None:
        """Continues with these mesh ranks."""
        self.control.connect(ranks)  # type: ignore[attr-defined]
        self.transport.connect(ranks)  # type: ignore[attr-defined]
        self._update_size()

    def _update_size(self) -> None:
        self.size = self.control.size
        self._ring = PlannedAllReduce(
            PlanRunner(self.transport), lambda length, itemsize: ring(self.size, length)
        )

    def all_reduce(self, tensors: list[tf.Tensor], name: str) -> list[tf.Tensor]:
        return [call_on_host(self._all_reduce, tensor, name, tensor.shape) for tensor in tensors]

    def all_reduce_small(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return call_on_host(self.control.all_reduce_array, tensor, name, tensor.shape)

    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return call_on_host(self.control.all_gather_array, tensor, name, [None, *tensor.shape[1:]])


class PlannedSubgroup(Subgroup):
    """Collective operations over a transport that reaches just the ranks of the group."""

    def __init__(self, transport: Transport) -> None:
        self.size = transport.size
        self.rank = transport.rank
        self.transport = transport
        self._runner = PlanRunner(transport)
        self._pool = BufferPool()
        self._scatter = PlannedAllReduce(
            self._runner, lambda length, itemsize: ring_reduce_scatter(self.size, length)
        )
        self._gather = PlannedAllReduce(
            self._runner, lambda length, itemsize: ring_all_gather(self.size, length)
        )
        self.all_reduce_array = PlannedAllReduce(
            self._runner, lambda length, itemsize: ring(self.size, length)
        )

    def reduce_scatter(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        def scatter(array: np.ndarray) -> np.ndarray:
            # A view would keep the whole tensor alive.
            shard = self._pool.take_rounded(array.size // self.size, array.dtype)
            shard[:] = self._scatter(array)[self.rank * shard.size : (self.rank + 1) * shard.size]
            return shard

        return self._call(scatter, tensor, name)

    def all_reduce(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        return self._call(self.all_reduce_array, tensor, name)

    def all_gather(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        def gather(array: np.ndarray) -> np.ndarray:
            gathered = self._pool.take_rounded(array.size * self.size, array.dtype)
            gathered[self.rank * array.size : (self.rank + 1) * array.size] = array
            return self._gather(gathered)

        return self._call(gather, tensor, name)

    def all_to_all(self, tensor: tf.Tensor, name: str) -> tf.Tensor:
        def exchange(rows: np.ndarray) -> np.ndarray:
            received = self._pool.take(rows.size, rows.dtype).reshape(rows.shape)
            received[self.rank] = rows[self.rank]
            self._runner.exchange(rows, received)
            return received

        return self._call(exchange, tensor, name)

    def _call(
        self, function: Callable[[np.ndarray], np.ndarray], tensor: tf.Tensor, name: str
    ) -> tf.Tensor:
        if self.size == 1:
            return tensor
        return tf.numpy_function(function, [tensor], tensor.dtype, name=name)


def call_on_host(
    function: Callable[[np.ndarray], np.ndarray],
    tensor: tf.Tensor,
    name: str,
    shape: Iterable[int | None],
) -> tf.Tensor:
    """Applies a NumPy function to a tensor, and sets the shape of the result."""
    result = tf.numpy_function(function, [tensor], tensor.dtype, name=name)
    result.set_shape(shape)
    return result
