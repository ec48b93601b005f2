"""Measures the constants of the cost model on the current job."""

import statistics
import time
from collections.abc import Callable, Sequence

import numpy as np

from tfdist.cluster.topology import Topology
from tfdist.comm.backends.communicator import Communicator
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.p2p.plan_runner import PlanRunner
from tfdist.errors import InvalidArgumentError
from tfdist.plans.cost import Link, Network
from tfdist.plans.plan import Plan, transfers

_REPEATS = 5
_LONG = 2**20


def measure_network(communicator: Communicator, topology: Topology) -> Network:
    """Measures the speed of messages within hosts and between hosts, and of adding arrays.

    All ranks get the same answer.

    ```
    inside    ranks 0 and 1 of each host exchange arrays, all hosts at once
    across    the first ranks of hosts 0 and 1, 2 and 3, ... exchange arrays
    latency = time of 1 element
    bytes per second = bytes of 2^20 elements / (their time - latency)
    ```

    Takes about 0.1 s on a wire of 1 Gbit/s. If the job has only one of the two kinds of link, the
    other kind is taken to be equally fast.
    """
    control, backend = communicator
    if backend.transport is None or backend.size == 1:
        raise InvalidArgumentError(
            "Measuring needs several ranks with point-to-point messages: start this with `mpirun`.",
            communicator=backend.name,
            ranks=backend.size,
        )
    runner = PlanRunner(backend.transport)
    inside = [ranks[:2] for ranks in topology.groups if len(ranks) > 1]
    leaders = [ranks[0] for ranks in topology.groups]
    across = list(zip(leaders[::2], leaders[1::2], strict=False))
    links = [_measure_link(control, runner, pairs) for pairs in (inside, across) if pairs]
    array = np.zeros(_LONG, np.float32)
    other = np.zeros(_LONG, np.float32)
    add_s = _slowest_s(control, lambda: np.add(array, other, out=array))
    return Network(links[0], links[-1], array.nbytes / max(add_s, 1e-9))


def _measure_link(
    control: ControlPlane, runner: PlanRunner, pairs: Sequence[Sequence[int]]
) -> Link:
    latency_s = _slowest_s(control, _exchange(control, runner, pairs, 1))
    time_s = _slowest_s(control, _exchange(control, runner, pairs, _LONG))
    # On a busy machine the short message may be the slower one; then the long one alone bounds the
    # bandwidth.
    if time_s > latency_s:
        time_s -= latency_s
    return Link(latency_s, 4 * _LONG / time_s)


def _exchange(
    control: ControlPlane, runner: PlanRunner, pairs: Sequence[Sequence[int]], length: int
) -> Callable[[], None]:
    """Returns a function in which the two ranks of each pair swap `length` elements."""
    first, second = np.array(pairs).T
    both = np.concatenate([first, second]), np.concatenate([second, first])
    starts = np.repeat([0, length], len(pairs))
    plan = Plan(
        control.size,
        2 * length,
        lambda: iter([transfers(*both, starts, starts + length, add=False)]),
    )
    rounds = runner.compile(plan, 4)
    array = np.zeros(2 * length, np.float32)
    return lambda: runner.run(rounds, array)


def _slowest_s(control: ControlPlane, action: Callable[[], object]) -> float:
    """Returns the median time over some repeats, on the rank that took the longest."""
    action()
    times_s = []
    for _ in range(_REPEATS):
        control.all_gather_array(np.zeros(1, np.int64))
        start_s = time.perf_counter()
        action()
        times_s.append(time.perf_counter() - start_s)
    return float(control.all_gather_array(np.array([statistics.median(times_s)])).max())
