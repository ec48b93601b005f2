"""Selects the all-reduce implementations of a strategy."""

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
    """The exact all-reduce, an exact one through host memory, and the one for gradients; by default all are the same."""

    exact: BucketReducer
    by_host: BucketReducer
    compressed: BucketReducer

    @property
    def compresses(self) -> bool:
        return self.compressed is not self.exact


def create_reducers(connected: Communicator, devices: Devices, algorithm: str, compression: str | PowerSGD) -> Reducers:
    """Creates the reducers for the devices of a job, by one of `ALGORITHMS`."""
    topology = devices.topology
    exact = by_host = create_reducer(connected, topology, algorithm, on_gpus=any("GPU" in device for device in devices.own))
    if devices.gpus_are_connected and algorithm in ("auto", "engine"):
        exact = NcclReducer(devices.replicas, topology.size, by_host)
    if compression != "none" and topology.num_hosts > 1:
        return Reducers(exact, by_host, create_compressed_reducer(connected.backend, topology, compression, by_host))
    if compression != "none" and connected.control.rank == 0:
        notice(_log, "Only traffic between hosts is compressed, and there is one host: compression=%r does nothing.", compression)
    return Reducers(exact, by_host, exact)
