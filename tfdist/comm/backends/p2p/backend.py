"""Tensors by way of the host's memory, for all that sends arrays."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.p2p.buffer_pool import BufferPool
from tfdist.comm.backends.p2p.plan_runner import PlanRunner
from tfdist.comm.backends.p2p.planned_all_reduce import PlannedAllReduce
from tfdist.comm.backends.p2p.transport import Transport
from tfdist.comm.backends.subgroup import Subgroup
from tfdist.plans.ring import ring, ring_all_gather, ring_reduce_scatter


class HostBackend(Backend):
    """Hands tensors over as NumPy arrays inside `tf.numpy_function`.

    So it serves CPUs; on GPUs each tensor is copied to the host and back.

    Args:
        name: What a user writes, such as "mpi".
        control: Gathers what differs in length, and sums what is short.
        transport: Messages between ranks. Where these may change, it and the control have `connect(ranks)`.
        all_reduce_array: Returns the sum of an array over all ranks. Defaults to `None`: messages go round in a ring.
    """

    in_order = True
    transport: Any

    def __init__(
        self, name: str, control: Any, transport: Any, all_reduce_array: Callable[[np.ndarray], np.ndarray] | None = None
    ) -> None:
        self.name, self.control, self.transport = name, control, transport
        self._sum = all_reduce_array or (lambda array: self._ring(array.flatten()).reshape(array.shape))
        self._note_ranks()

    def reach(self, ranks: Sequence[int]) -> None:
        """Reaches these ranks from now on."""
        self.control.connect(ranks)
        self.transport.connect(ranks)
        self._note_ranks()

    def _note_ranks(self) -> None:
        self.size = self.control.size
        self._ring = PlannedAllReduce(PlanRunner(self.transport), lambda length, itemsize: ring(self.size, length))

    def all_reduce(self, tensors: list[Any], name: str) -> list[Any]:
        return [call_on_host(self._sum, tensor, name, tensor.shape) for tensor in tensors]

    def all_reduce_small(self, tensor: Any, name: str) -> Any:
        return call_on_host(self.control.all_reduce_array, tensor, name, tensor.shape)

    def all_gather(self, tensor: Any, name: str) -> Any:
        return call_on_host(self.control.all_gather_array, tensor, name, [None, *tensor.shape[1:]])


class PlannedSubgroup(Subgroup):
    """Collective operations over a transport that reaches just the ranks of the group."""

    def __init__(self, transport: Transport) -> None:
        self.size, self.rank = transport.size, transport.rank
        self._runner = PlanRunner(transport)
        self._pool = BufferPool()
        self._scatter = PlannedAllReduce(self._runner, lambda length, itemsize: ring_reduce_scatter(self.size, length))
        self._gather = PlannedAllReduce(self._runner, lambda length, itemsize: ring_all_gather(self.size, length))
        self._sum = PlannedAllReduce(self._runner, lambda length, itemsize: ring(self.size, length))

    def reduce_scatter(self, tensor: Any, name: str) -> Any:
        return self._call(lambda array: np.split(self._scatter(array), self.size)[self.rank], tensor, name)

    def all_reduce(self, tensor: Any, name: str) -> Any:
        return self._call(self._sum, tensor, name)

    def all_gather(self, tensor: Any, name: str) -> Any:
        def gather(array: np.ndarray) -> np.ndarray:
            whole = self._pool.take(array.size * self.size, array.dtype)
            whole[self.rank * array.size : (self.rank + 1) * array.size] = array
            return self._gather(whole)

        return self._call(gather, tensor, name)

    def all_to_all(self, tensor: Any, name: str) -> Any:
        def exchange(rows: np.ndarray) -> np.ndarray:
            received = self._pool.take(rows.size, rows.dtype).reshape(rows.shape)
            received[self.rank] = rows[self.rank]
            self._runner.exchange(rows, received)
            return received

        return self._call(exchange, tensor, name)

    def _call(self, function: Callable[[np.ndarray], np.ndarray], tensor: Any, name: str) -> Any:
        return tensor if self.size == 1 else tf.numpy_function(function, [tensor], tensor.dtype, name=name)


def call_on_host(function: Callable[[np.ndarray], np.ndarray], tensor: Any, name: str, shape: Any) -> Any:
    """What a function makes of a tensor as an array, which is of this shape."""
    result = tf.numpy_function(function, [tensor], tensor.dtype, name=name)
    result.set_shape(shape)
    return result
