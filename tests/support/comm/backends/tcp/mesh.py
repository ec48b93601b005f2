"""Runs the ranks of a TCP mesh in threads."""

import concurrent.futures
import contextlib
import threading

from tfdist.comm.backends.tcp.mesh import SocketMesh
from tfdist.comm.backends.tcp.ports import free_ports


def addresses(size):
    return [f"127.0.0.1:{port}" for port in free_ports(size)]


def run_ranks(endpoints, action, ranks=None, timeout_s=10.0):
    """Calls `action(mesh)` in a thread for each rank; returns the results, or the errors."""
    ranks = range(len(endpoints)) if ranks is None else ranks

    def work(rank):
        with contextlib.closing(SocketMesh(rank, endpoints, timeout_s)) as mesh:
            try:
                result = action(mesh)
            except BaseException:
                barrier.abort()
                raise
            barrier.wait()
            return result

    barrier = threading.Barrier(len(ranks))
    with concurrent.futures.ThreadPoolExecutor(len(ranks)) as pool:
        futures = [pool.submit(work, rank) for rank in ranks]
    return [future.exception() or future.result() for future in futures]
