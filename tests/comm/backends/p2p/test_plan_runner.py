import numpy as np
import pytest

from tests.comm.backends.p2p.threads import inputs, run_ranks
from tests.support.errors import refused
from tfdist.comm.backends.p2p.plan_runner import PlannedAllReduce, PlanRunner
from tfdist.errors import InvalidArgumentError
from tfdist.plans.algorithms import PLANS
from tfdist.plans.ring import ring


@pytest.mark.parametrize("name", PLANS)
@pytest.mark.parametrize(
    "hosts", [[[0, 1]], [[0], [1], [2]], [[0, 1], [2, 3]], [[0, 1, 2], [3, 4, 5]]], ids=str
)
def test_every_plan_all_reduces(name, hosts):
    size = sum(map(len, hosts))
    for length, chunk_bytes in ((0, 64), (1, 64), (101, 64), (101, 2**20)):
        arrays = inputs(size, length)

        def run(transport, length=length, chunk_bytes=chunk_bytes, arrays=arrays):
            runner = PlanRunner(transport, chunk_bytes)
            array = arrays[transport.rank].copy()
            runner.run(runner.compile(PLANS[name](hosts, length), 4), array)
            return array

        results, _ = run_ranks(size, run)
        assert all((result == arrays.sum(0)).all() for result in results)


@pytest.mark.parametrize("dtype", ["float32", "float64", "int32", "int64"])
def test_dtypes_and_order_of_additions(dtype):
    """All ranks get the same bytes, since each element is added up in one index."""
    arrays = np.random.default_rng(0).normal(0, 1000, (4, 1001)).astype(dtype)

    def run(transport):
        total = PlannedAllReduce(
            PlanRunner(transport, 256), lambda length, itemsize: ring(4, length)
        )
        return total(arrays[transport.rank].copy())

    results, _ = run_ranks(4, run)
    assert len({result.tobytes() for result in results}) == 1
    np.testing.assert_allclose(results[0], arrays.sum(0), rtol=1e-4)


@pytest.mark.parametrize("name", PLANS)
def test_several_all_reduces_in_flight(name):
    hosts = [[0, 1], [2, 3]]

    def run(transport):
        total = PlannedAllReduce(
            PlanRunner(transport, 64), lambda length, itemsize: PLANS[name](hosts, length)
        )
        begun = [total.begin(inputs(4, length)[transport.rank]) for length in (101, 7, 101)]
        while any(execution.left for execution in begun):
            total.progress()
        return [execution.array for execution in begun]

    for results in run_ranks(4, run)[0]:
        assert all((array == inputs(4, len(array)).sum(0)).all() for array in results)


def test_a_reduced_chunk_is_sent_before_its_round_ends():
    """Rank 1 holds back its last chunk until it has a sum of the first one."""

    def run(transport):
        runner = PlanRunner(transport, chunk_bytes=4)
        if transport.rank == 0:
            runner.run(runner.compile(ring(2, 4), 4), np.ones(4, np.float32))
            return None
        mine = np.ones(4, np.float32)
        theirs = np.zeros(4, np.float32)
        requests = [transport.receive(theirs[index : index + 1], 0) for index in (2, 3, 0)]
        requests.append(transport.send(mine[:1], 0))
        while requests[2] is not None:
            transport.wait_some(requests)
        transport.send(mine[1:2], 0)
        transport.send(mine[2:3], 0)
        transport.send(mine[3:4], 0)
        transport.wait_some([transport.receive(theirs[1:2], 0)])
        return theirs.tolist()

    assert run_ranks(2, run)[0][1] == [2, 2, 1, 1]


def test_bytes_and_chunks_on_the_wire():
    def run(transport):
        runner = PlanRunner(transport, chunk_bytes=400)
        runner.run(runner.compile(ring(2, 1000), 4), np.ones(1000, np.float32))

    _, transports = run_ranks(2, run)
    assert [t.sent_bytes for t in transports] == [4000, 4000]
    assert [t.messages for t in transports] == [10, 10]


@pytest.mark.parametrize(("is_one_host", "messages"), [(False, 8), (True, 2)])
def test_a_short_array_is_chunked_only_between_hosts(is_one_host, messages):
    def run(transport):
        runner = PlanRunner(transport, is_one_host=is_one_host)
        array = np.ones(2**18, np.float32)
        runner.run(runner.compile(ring(2, array.size), 4), array)
        return set(array.tolist())

    sums, transports = run_ranks(2, run)
    assert list(sums) == [{2}, {2}]
    assert [transport.messages for transport in transports] == [messages] * 2


def test_nan_and_infinity_reach_all_ranks():
    arrays = np.zeros((3, 8), np.float32)
    arrays[1, 0], arrays[0, 1], arrays[0, 2], arrays[2, 2] = np.nan, np.inf, np.inf, -np.inf

    def run(transport):
        runner = PlanRunner(transport)
        array = arrays[transport.rank].copy()
        runner.run(runner.compile(ring(3, 8), 4), array)
        return array

    for result in run_ranks(3, run)[0]:
        assert np.isnan(result[0])
        assert result[1] == np.inf
        assert np.isnan(result[2])
        assert (result[3:] == 0).all()


def test_a_plan_for_other_ranks_sends_nothing():
    def run(transport):
        with refused(InvalidArgumentError, plan_size=3, ranks=2):
            PlanRunner(transport).compile(ring(3, 8), 4)

    _, transports = run_ranks(2, run)
    assert [t.messages for t in transports] == [0, 0]


def test_all_to_all():
    def run(transport):
        outgoing = 10 * transport.rank + np.repeat(np.arange(3, dtype=np.float32), 5).reshape(3, 5)
        incoming = np.full((3, 5), -1, np.float32)
        PlanRunner(transport, chunk_bytes=8).exchange(outgoing, incoming)
        return incoming[:, [0, -1]].tolist()

    results, _ = run_ranks(3, run)
    assert results[0] == [[-1, -1], [10, 10], [20, 20]]
    assert results[1] == [[1, 1], [-1, -1], [21, 21]]
