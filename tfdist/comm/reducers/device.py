"""The all-reduces whose gradients stay on their devices."""

import tensorflow as tf

from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.device.collectives import CollectiveGroup
from tfdist.comm.local_devices import join_on_devices, LocalDevices, split_on_devices
from tfdist.comm.reducers.base import BucketReducer, Message, Steps
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Copies


class DeviceReducer(BucketReducer):
    """A reducer that all-reduces a bucket in one call over all devices of all ranks.

    Each device keeps its result. NCCL itself takes the topology of the devices into account.

    Args:
        backend: Connects the first devices of the ranks.
        local: Sums a rank's copies before `backend` all-reduces them, if `everyone` cannot be used.
        everyone: All devices of all ranks; None under Horovod, which knows one device per process.
    """

    def __init__(
        self, backend: Backend, local: LocalDevices, everyone: CollectiveGroup | None
    ) -> None:
        self._backend = backend
        self._local = local
        self._everyone = everyone

    def steps(self, values: list[Copies], state: ReducerState | None = None) -> Steps:
        everyone = self._everyone
        if everyone is not None and len(values[0]) > 1 and not tf.executing_eagerly():
            packed = join_on_devices(everyone.devices, values)
            totals = yield Message(lambda name: everyone.all_reduce(packed, name))
            return split_on_devices(totals, values)

        values = [[total] for total in self._local.all_reduce(values)]
        packed = join_on_devices([self._local.first], values)
        totals = yield Message(lambda name: self._backend.all_reduce(packed, name))
        return split_on_devices(totals, values)


class AfterLocalSum(BucketReducer):
    """Gives another reducer one copy of each value: the sum over this rank's devices."""

    def __init__(self, reducer: BucketReducer, local: LocalDevices) -> None:
        self._reducer = reducer
        self._local = local
        self.start_step = reducer.start_step
        self.is_low_rank = reducer.is_low_rank
        self.crosses_hosts_once = reducer.crosses_hosts_once

    def steps(self, values: list[Copies], state: ReducerState | None = None) -> Steps:
        local_sums = [[total] for total in self._local.all_reduce(values)]
        return (yield from self._reducer.steps(local_sums, state))
