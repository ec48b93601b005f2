"""The retrier, on ranks that are threads, some of which fail in an operation."""

import concurrent.futures
import contextlib

import numpy as np
import pytest

from tfdist.comm.backends.tcp.backend import create_elastic_backend
from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh
from tfdist.comm.backends.tcp.ports import free_ports
from tfdist.elastic.control_plane import ElasticControlPlane, PlaceholderControlPlane
from tfdist.elastic.retry import Operation, Retrier


class StaticJob:
    """A job in which nothing else changes with the ranks."""

    def is_active(self):
        return True

    def has_join_requests(self):
        return False

    def stop(self):
        pass

    def reconfigure(self):
        pass

    def transfer_state(self):
        pass


class Step(Operation):
    """All-reduces a number into `values`; can be undone, and sent to other ranks."""

    def __init__(self, control, values, fail=lambda: None):
        self.control = control
        self.values = values
        self.fail = fail
        self.before = list(values)
        self.after = None

    def run(self):
        self.values[0] += int(self.control.all_gather_array(np.ones(1, np.int64)).sum())
        self.fail()
        self.after = list(self.values)
        return self.after[0]

    def undo(self):
        self.values[:] = self.before

    def send(self, result, control, root):
        control.broadcast_array(np.array(self.after), root)
        super().send(result, control, root)

    def receive(self, control, root):
        self.values[:] = control.broadcast_array(np.array(self.values), root).tolist()
        return super().receive(control, root)


class JoinedJob(StaticJob):
    """The same, which a worker joins while rank 1 is lost."""

    def __init__(self, control, rank):
        self.control = control
        self.rank = rank
        self.transfers = 0

    def has_join_requests(self):
        return self.transfers == 0

    def transfer_state(self):
        self.transfers += 1
        if self.rank == 1:
            raise SystemExit
        self.control.all_gather_array(np.zeros(1))


def run(count, work, joining=0, job=lambda control, rank: StaticJob()):
    addresses = [f"127.0.0.1:{port}" for port in free_ports(count + joining)]

    def start(rank):
        is_joining = rank >= count
        with contextlib.closing(
            ElasticMesh(rank, addresses[: max(count, rank + 1)], 10.0, is_joining=is_joining)
        ) as mesh:
            backend = create_elastic_backend(mesh)
            retrier = Retrier(backend.control, backend.members, job(backend.control, rank))
            result = work(rank, mesh, backend.control, retrier)
            if result is not None:
                backend.control.all_gather_array(np.zeros(1))
                mesh.leave_group()
            return result

    with concurrent.futures.ThreadPoolExecutor(count + joining) as pool:
        return list(pool.map(start, range(count + joining)))


def test_a_rank_that_is_behind_receives_the_committed_result():
    """Rank 1 does not finish the second step; on the others, something has changed since, as
    callbacks do on all ranks.
    """

    def work(rank, mesh, control, retrier):
        values = [0]
        results = []
        for step in range(4):

            def fail(step=step):
                if rank == 1 and step == 1:
                    mesh.mark_broken()
                    raise ConnectionError

            results.append(retrier.run(Step(control, values, fail)))
            values[0] *= 10
        return results, values

    expected = [3, 33, 333, 3333]
    assert run(3, work) == [(expected, [33330])] * 3


def test_the_remaining_ranks_replay_a_step():
    def work(rank, mesh, control, retrier):
        values = [0]
        for step in range(3):
            if rank == 2 and step == 1:
                return None
            retrier.run(Step(control, values))
        return values, retrier.num_committed

    assert run(3, work) == [([3 + 2 + 2], 3), ([3 + 2 + 2], 3), None]


def test_a_step_that_has_changed_state_is_undone_before_its_replay():
    def work(rank, mesh, control, retrier):
        values = [0]
        if rank == 2:  # It is lost between the step's two collectives.
            Step(control, values).run()
            return None
        retrier.run(Step(control, values, lambda: control.all_gather_array(np.zeros(1))))
        return values

    assert run(3, work) == [[2], [2], None]


def test_a_worker_joins_while_another_rank_is_lost():
    def work(rank, mesh, control, retrier):
        values = [0]
        if rank == 2:
            retrier.join()
        else:
            retrier.run(Step(control, values))
            while not control.all_gather_array(np.array([mesh.join_requests.answer({})])).any():
                pass
        step = Step(control, values)
        step.allows_join = rank < 2
        try:
            retrier.run(step)
        except SystemExit:
            return None
        return values, retrier.num_committed, retrier._ranks

    assert run(2, work, joining=1, job=JoinedJob) == [([4], 2, {0, 2}), None, ([2], 2, {0, 2})]


def test_an_unrelated_error_is_not_retried():
    def work(rank, mesh, control, retrier):
        with pytest.raises(ZeroDivisionError):
            retrier.run(Operation(lambda: 1 / 0))
        return retrier.num_committed

    assert run(2, work) == [0, 0]


def test_the_placeholder_control_plane_always_agrees():
    control = ElasticControlPlane(PlaceholderControlPlane())
    assert (control.rank, control.size) == (1, 2)
    assert control.all_gather_array(np.array([3])).tolist() == [3, 3]
    assert control.broadcast_array(np.array([3])).tolist() == [3]
