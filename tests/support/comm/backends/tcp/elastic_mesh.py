"""Runs the ranks of an elastic mesh in threads, and retries their all-reduces."""

import concurrent.futures
import contextlib

import numpy as np

from tfdist.comm.backends.tcp.backend import create_elastic_backend
from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh
from tfdist.comm.backends.tcp.ports import free_ports


def run(count, work, joining=()):
    """Calls `work(backend, mesh)` in a thread for each rank."""
    addresses = [f"127.0.0.1:{port}" for port in free_ports(count + len(joining))]

    def start(rank):
        known = addresses[: rank + 1] if rank >= count else addresses[:count]
        with contextlib.closing(ElasticMesh(rank, known, 10.0, is_joining=rank >= count)) as mesh:
            backend = create_elastic_backend(mesh)
            result = work(backend, mesh)
            if result:
                mesh.leave_group()
            return result

    with concurrent.futures.ThreadPoolExecutor(len(addresses)) as pool:
        return list(pool.map(start, range(len(addresses))))


def exchange(backend):
    """All-reduces over the remaining ranks, reconfiguring until it succeeds."""
    groups = []
    while True:
        try:
            ranks = backend.control.all_gather_array(np.ones(1, np.int64))
            return int(ranks.sum()), float(backend._all_reduce(np.ones(1000))[-1]), groups
        except ConnectionError as error:
            if not backend.members.is_rank_failure(error):
                raise
            groups.append([rank for rank, _ in backend.members.reconfigure("here")])
