"""The program that each rank of `tfdist check` runs: a timed all-reduce.

    mpirun -np 2 python -m tfdist.cli.probe

Rank 0 prints one line, RESULT_PREFIX followed by JSON.
"""

import json
import os
import statistics
import sys
import time
from typing import TYPE_CHECKING, TypedDict

import numpy as np
import psutil

from tfdist.cluster.driver import expects_gpus
from tfdist.cluster.launch import COLLECTIVES
from tfdist.comm.backends.communicator import Communicator, create_communicator

if TYPE_CHECKING:
    from tfdist.strategy.hierarchical import HierarchicalStrategy

RESULT_PREFIX = "tfdist-probe "
_SUM_BYTES = 2**23
_REPEATS = 5


class Interface(TypedDict):
    """A network interface."""

    name: str
    mtu_bytes: int
    rate_mbit: int  # 0 if the driver does not report it


class ProbeResult(TypedDict):
    """The outcome of the probe; the keys appear in `tfdist check --json`."""

    engine: str  # the backend; TCP is "tensorflow", which scripts have read here since 1.0.0
    sums_by: str  # the library beneath it
    ranks: int
    sum_is_right: bool
    sum_s: float  # the median time of an all-reduce of `sum_bytes`
    sum_bytes: int
    bytes_per_s: float  # sent by a rank, assuming a ring
    hosts: dict[str, list[Interface]]


def read_interfaces() -> list[Interface]:
    """Returns the network interfaces of this host that are up, without loopback."""
    return [
        {"name": name, "mtu_bytes": stats.mtu, "rate_mbit": stats.speed}
        for name, stats in sorted(psutil.net_if_stats().items())
        if stats.isup and name != "lo"
    ]


def probe(
    communicator: Communicator, strategy: "HierarchicalStrategy | None" = None
) -> ProbeResult:
    """Times a few all-reduces, and checks their result.

    With a strategy, they run on its devices and take the path of its gradients. This is a
    collective: every rank must call it.
    """
    control, backend = communicator
    if strategy is None:
        times_s, is_right = _time_backend(communicator)
    else:
        from tfdist.cli.selftest.speed import time_all_reduce

        times_s, is_right = time_all_reduce(strategy, _SUM_BYTES, _REPEATS)
    sum_s = statistics.median(times_s)
    line = np.frombuffer(f"{json.dumps(read_interfaces())}\n".encode(), np.uint8)
    lines = control.all_gather_array(line).tobytes().splitlines()
    if strategy and "(NCCL)" in strategy.gradient_path:
        library = "NCCL"
    else:
        library = _library(backend.name)
    return {
        "engine": "tensorflow" if backend.name == "tcp" else backend.name,
        "sums_by": library,
        "ranks": control.size,
        "sum_is_right": is_right,
        "sum_s": sum_s,
        "sum_bytes": _SUM_BYTES,
        "bytes_per_s": 2 * (control.size - 1) / control.size * _SUM_BYTES / sum_s,
        "hosts": dict(zip(control.all_gather_host_names(), map(json.loads, lines), strict=True)),
    }


def _time_backend(communicator: Communicator) -> tuple[list[float], bool]:
    """Returns the times of a few all-reduces, and whether the last sum is right.

    This is a collective: every rank must call it.
    """
    import tensorflow as tf

    control, backend = communicator
    values = tf.fill([_SUM_BYTES // 4], np.float32(control.rank + 1))
    times_s = []
    for index in range(_REPEATS):
        control.all_gather_array(np.zeros([1], np.int64))
        start_s = time.perf_counter()
        total = backend.all_reduce([values], f"tfdist.probe.{index}")[0].numpy()
        times_s.append(time.perf_counter() - start_s)
    return times_s, bool((total == control.size * (control.size + 1) / 2).all())


def _library(backend: str) -> str:
    if backend == "horovod":
        return "NCCL" if sys.modules["horovod.tensorflow"].nccl_built() else "Gloo"
    if backend == "mpi":
        return str(sys.modules["mpi4py.MPI"].Get_library_version().split(",")[0])
    return "TCP" if backend == "tcp" else "nothing"


def main() -> None:
    """Runs on each rank."""
    strategy = None
    # A strategy gives each rank its own GPUs.
    if expects_gpus(os.environ) or os.environ.get(COLLECTIVES) == "device":
        from tfdist.strategy.hierarchical import HierarchicalStrategy

        strategy = HierarchicalStrategy()
    communicator = create_communicator()
    result = probe(communicator, strategy)
    if communicator.control.rank == 0:
        sys.stdout.write(RESULT_PREFIX + json.dumps(result) + "\n")


if __name__ == "__main__":
    main()
