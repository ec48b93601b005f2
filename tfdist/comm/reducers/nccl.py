"""The NCCL all-reduce over the GPUs of all processes, by TensorFlow's collectives."""

import itertools
import zlib
from collections.abc import Sequence

import tensorflow as tf

from tfdist.comm.reducers.base import BucketReducer, Message, Steps
from tfdist.comm.reducers.packing import join, split
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Copies

_LARGEST_KEY = 2**31 - 1


class NcclReducer(BucketReducer):
    """All-reduces a bucket in one call over all GPUs of all processes; NCCL knows their topology.

    ```
    each GPU      concatenate its copies of the bucket's values  ->  all-reduce over all GPUs  ->  split
    ```

    All processes have the same number of devices. `by_host` reduces values of unknown shape, or that are not on all replicas.
    """

    _groups = itertools.count(1)  # process-wide, as TensorFlow's group keys are

    def __init__(self, devices: Sequence[str], size: int, by_host: BucketReducer) -> None:
        self._devices, self._count, self.by_host = devices, len(devices) * size, by_host
        self._group = next(self._groups)  # all processes create their strategies in the same order

    def steps(self, values: list[Copies], state: ReducerState | None = None) -> Steps:
        firsts = [copies[0] for copies in values]
        fixed = all(tensor.shape.is_fully_defined() for tensor in firsts)
        if tf.executing_eagerly() or not fixed or len(values[0]) != len(self._devices):
            return (yield from self.by_host.steps(values, state))
        packed = []
        for device, copies in zip(self._devices, zip(*values, strict=True), strict=True):
            with tf.device(device):
                packed.append(join(copies))
        total = yield Message(lambda name: self._all_reduce(packed, name))
        with tf.device(self._devices[0]):
            return split(total, firsts)

    def _all_reduce(self, packed: Sequence[tf.Tensor], name: str) -> tf.Tensor:
        # A key identifies one shape and dtype in all processes.
        key = zlib.crc32(f"{name} {packed[0].shape} {packed[0].dtype.name}".encode()) % _LARGEST_KEY
        totals = []
        # CollectiveReduceV2 would deadlock in a function: each would wait for the previous one, which waits for it.
        for device, tensor in zip(self._devices, packed, strict=True):
            with tf.device(device):
                totals.append(
                    tf.raw_ops.CollectiveReduce(
                        input=tensor,
                        group_size=self._count,
                        group_key=self._group,
                        instance_key=key,
                        merge_op="Add",
                        final_op="Id",
                        subdiv_offsets=[0],
                        communication_hint="nccl",  # on CPUs it is TensorFlow's ring
                    )
                )
        with tf.control_dependencies(totals):
            return tf.identity(totals[0])
