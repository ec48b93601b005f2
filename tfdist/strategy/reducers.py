"""Which sums a strategy goes by."""

import logging
from typing import NamedTuple

from tfdist.cluster.notice import notice
from tfdist.comm.backends.communicator import Communicator
from tfdist.comm.reducers.base import BucketReducer
from tfdist.comm.reducers.nccl import NcclReducer
from tfdist.comm.reducers.selection import create_compressed_reducer, create_reducer
from tfdist.compression import PowerSGD
from tfdist.strategy.devices import Devices

_log = logging.getLogger(__name__)


class Reducers(NamedTuple):
    """The same sum in three ways; where nothing else is wanted, all are one."""

    exact: BucketReducer
    by_host: BucketReducer
    """Exact too, by the hosts' memory."""
    compressed: BucketReducer
    """For gradients."""

    @property
    def compresses(self) -> bool:
        """Whether gradients are compressed."""
        return self.compressed is not self.exact


def create_reducers(connected: Communicator, devices: Devices, algorithm: str, compression: str | PowerSGD) -> Reducers:
    """The sums over the devices of a job, by one of `ALGORITHMS`."""
    topology = devices.topology
    exact = by_host = create_reducer(connected, topology, algorithm, on_gpus=any("GPU" in device for device in devices.own))
    if devices.gpus_are_apart and algorithm in ("auto", "engine"):
        exact = NcclReducer(devices.replicas, topology.size, by_host)
    if compression == "none":
        return Reducers(exact, by_host, exact)
    if topology.num_hosts == 1:
        if connected.control.rank == 0:
            notice(_log, "Only what goes between hosts is compressed, and there is one: compression=%r does nothing.", compression)
        return Reducers(exact, by_host, exact)
    return Reducers(exact, by_host, create_compressed_reducer(connected.backend, topology, compression, by_host))
