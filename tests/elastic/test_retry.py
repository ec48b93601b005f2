"""Ranks that are threads do something together, while some of them fail in it."""

import concurrent.futures
import contextlib

import numpy as np
import pytest

from tfdist.comm.backends.tcp.backend import create_elastic_engine
from tfdist.comm.backends.tcp.elastic_mesh import ElasticMesh
from tfdist.comm.backends.tcp.ports import free_ports
from tfdist.elastic.control_plane import ElasticControlPlane, PlaceholderControlPlane
from tfdist.elastic.retry import Operation, Retrier


class Alone:
    """A job in which nothing else changes with the ranks."""

    def is_active(self):
        return True

    def has_join_requests(self):
        return False

    def stop(self):
        pass

    def go_on(self):
        pass

    def greet(self):
        pass


class Step(Operation):
    """Adds up a number over the ranks, into `values`; can be undone, and told to others."""

    def __init__(self, control, values, fail=lambda: None):
        self.control, self.values, self.fail = control, values, fail
        self.before, self.after = list(values), None

    def do(self):
        self.values[0] += int(self.control.all_gather_array(np.ones(1, np.int64)).sum())
        self.fail()
        self.after = list(self.values)
        return self.after[0]

    def undo(self):
        self.values[:] = self.before

    def tell(self, result, control, root):
        control.broadcast_array(np.array(self.after), root)
        super().tell(result, control, root)

    def hear(self, control, root):
        self.values[:] = control.broadcast_array(np.array(self.values), root).tolist()
        return super().hear(control, root)


class Joined(Alone):
    """The same, which a guest joins while rank 1 is lost."""

    def __init__(self, control, rank):
        self.control, self.rank, self.greeted = control, rank, 0

    def has_join_requests(self):
        return self.greeted == 0

    def greet(self):
        self.greeted += 1
        if self.rank == 1:
            raise SystemExit
        self.control.all_gather_array(np.zeros(1))


def run(count, work, guests=0, job=lambda control, rank: Alone()):
    places = [f"127.0.0.1:{port}" for port in free_ports(count + guests)]

    def start(rank):
        is_joining = rank >= count
        with contextlib.closing(ElasticMesh(rank, places[: max(count, rank + 1)], 10.0, is_joining=is_joining)) as mesh:
            engine = create_elastic_engine(mesh)
            attempts = Retrier(engine.control, engine.members, job(engine.control, rank))
            result = work(rank, mesh, engine.control, attempts)
            if result is not None:
                engine.control.all_gather_array(np.zeros(1))
                mesh.leave_group()
            return result

    with concurrent.futures.ThreadPoolExecutor(count + guests) as pool:
        return list(pool.map(start, range(count + guests)))


def test_who_is_behind_hears_what_came_out_before_others_went_on():
    """Rank 1 does not finish the second step; on the others, something has changed since, as callbacks do on all ranks."""

    def work(rank, mesh, control, attempts):
        values, results = [0], []
        for step in range(4):

            def fail(step=step):
                if rank == 1 and step == 1:
                    mesh.note_broken()
                    raise ConnectionError

            results.append(attempts.run(Step(control, values, fail)))
            values[0] *= 10
        return results, values

    expected = [3, 33, 333, 3333]
    assert run(3, work) == [(expected, [33330])] * 3


def test_a_step_is_done_again_by_those_that_are_left():
    def work(rank, mesh, control, attempts):
        values = [0]
        for step in range(3):
            if rank == 2 and step == 1:
                return None
            attempts.run(Step(control, values))
        return values, attempts.finished

    assert run(3, work) == [([3 + 2 + 2], 3), ([3 + 2 + 2], 3), None]


def test_a_guest_goes_on_with_those_that_are_left_when_one_is_lost_while_it_joins():
    def work(rank, mesh, control, attempts):
        values = [0]
        if rank == 2:
            attempts.enter()
        else:
            attempts.run(Step(control, values))
            while not control.all_gather_array(np.array([mesh.guests.answer({})])).any():
                pass
        step = Step(control, values)
        step.admits = rank < 2
        try:
            attempts.run(step)
        except SystemExit:
            return None
        return values, attempts.finished, attempts._ranks

    assert run(2, work, guests=1, job=Joined) == [([4], 2, {0, 2}), None, ([2], 2, {0, 2})]


def test_an_error_of_its_own_is_not_tried_again():
    def work(rank, mesh, control, attempts):
        with pytest.raises(ZeroDivisionError):
            attempts.run(Operation(lambda: 1 / 0))
        return attempts.finished

    assert run(2, work) == [0, 0]


def test_a_guest_hears_itself_in_place_of_the_others():
    control = ElasticControlPlane(PlaceholderControlPlane())
    assert (control.rank, control.size) == (1, 2)
    assert control.all_gather_array(np.array([3])).tolist() == [3, 3]
    assert control.broadcast_array(np.array([3])).tolist() == [3]
