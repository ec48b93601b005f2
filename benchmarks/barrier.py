"""How does the cost of the step barrier grow with the number of ranks?

    python benchmarks/barrier.py                       about a minute

Idle local processes all-reduce the barrier's 12 integers over TCP. Prints the rounds and bytes of
the busiest rank, and the time, which is bound by the CPU if ranks outnumber cores. Writes
benchmarks/results/barrier.json and .png.
"""

import argparse
import multiprocessing
import statistics
import time

import common
import numpy as np

from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
from tfdist.comm.backends.tcp.mesh import Mesh
from tfdist.comm.backends.tcp.ports import free_ports
from tfdist.comm.backends.tcp.transport import TcpTransport

NUMBERS = 12
REPEATS = 200


class Counting(TcpTransport):
    """Counts what this rank sends."""

    sent_bytes = 0

    def send(self, view, destination):
        self.sent_bytes += view.nbytes
        return super().send(view, destination)


def barrier(rank: int, addresses: list[str], results: multiprocessing.SimpleQueue) -> None:
    mesh = Mesh(rank, addresses, 60.0)
    transport = Counting(mesh)
    control = TcpControlPlane(transport)
    numbers = np.ones(NUMBERS, np.int64)
    times_s = []
    control.all_reduce_array(numbers)
    transport.sent_bytes = 0
    for _ in range(REPEATS):
        begun_s = time.perf_counter()
        control.all_reduce_array(numbers)
        times_s.append(time.perf_counter() - begun_s)
    results.put((len(control._turns), transport.sent_bytes / REPEATS, statistics.median(times_s)))
    control.all_gather_array(numbers)  # who ends first would break the connections of others
    mesh.close()


def main() -> None:
    parser = argparse.ArgumentParser(description="Counts what a barrier costs.")
    parser.add_argument("--ranks", type=int, nargs="+", default=[2, 8, 32, 64])
    options = parser.parse_args()
    found = {}
    for size in options.ranks:
        addresses = [f"127.0.0.1:{port}" for port in free_ports(size)]
        context = multiprocessing.get_context("fork")
        results = context.SimpleQueue()
        processes = [
            context.Process(target=barrier, args=(rank, addresses, results)) for rank in range(size)
        ]
        for process in processes:
            process.start()
        counted = [results.get() for _ in processes]
        for process in processes:
            process.join()
        rounds, sent_bytes, median_s = map(max, zip(*counted, strict=True))
        found[size] = {"rounds": rounds, "sent_bytes": sent_bytes, "ms": 1000 * median_s}
        print(
            f"{size:3} ranks: rounds {rounds}, {sent_bytes:.0f} bytes a rank, "
            f"{1000 * median_s:.2f} ms",
            flush=True,
        )
    path = common.write("barrier", {str(size): counts for size, counts in found.items()})
    panels = {"rounds": "rounds", "bytes of a rank": "sent_bytes"}
    common.draw_bars(
        path,
        "The step barrier",
        "",
        {
            title: {f"{size} ranks": found[size][key] for size in found}
            for title, key in panels.items()
        },
    )


if __name__ == "__main__":
    main()
