"""Who reports a stall among 2,048 simulated ranks, whose monitors are polled in turn."""

from types import SimpleNamespace

import pytest

from tfdist.cluster.launch import STALL_TIMEOUT
from tfdist.comm.health import monitor
from tfdist.comm.health.activity import Activity, place_in_line, Status

SIZE = 2048


class Rank(monitor.Monitor):
    """Gets answers at once, but hears the questions of others only in the next poll."""

    def __init__(self, job, rank, wait):
        control = SimpleNamespace(
            rank=rank,
            size=SIZE,
            tensor_interrupt=None,
            abort=lambda: job.aborted.append(rank),
            late_ranks=lambda: [] if job.ranks[rank ^ 1].waiting else [rank ^ 1],
        )
        super().__init__(control, print, is_elastic=job.is_elastic)
        self.job = job
        self.mailbox = None if job.is_elastic else self
        self.waiting = wait

    def send(self, rank, message):
        other = self.job.ranks[rank]
        if "ask" in message:
            self.job.num_questions += 1
            if rank not in self.job.silent:
                self._handle(rank, {"status": other._status()})
                self.job.in_flight.append((other, self._control.rank, message))

    def _poll(self):
        return True

    def _status(self):
        activity = Activity.WAITING if self.waiting else Activity.PYTHON
        return Status(activity, "is in work", 0, self._idle_s)


class Job:
    def __init__(self, late, *, silent=(), leaving=(), is_elastic=False):
        self.silent = silent
        self.is_elastic = is_elastic
        self.aborted = []
        self.in_flight = []
        self.num_questions = 0
        self.ranks = [
            Rank(self, rank, None if rank in late else monitor.Wait("step", rank in leaving))
            for rank in range(SIZE)
        ]

    def wait(self, from_s, polls=60):
        for poll in range(polls):
            for rank in self.ranks:
                rank._idle_s = from_s + 0.1 + poll * monitor._POLL_S
            while self.in_flight:
                rank, source, message = self.in_flight.pop()
                rank._handle(source, message)
            for rank in self.ranks:
                rank._check_stall()
            if self.aborted:
                return


@pytest.fixture(autouse=True)
def _limits(monkeypatch):
    monkeypatch.setattr(monitor, "_FLUSH_S", 0)
    monkeypatch.setenv(STALL_TIMEOUT, "1800")


@pytest.mark.parametrize(
    "late",
    [[0], [1234], range(8), range(1024), range(0, SIZE, 2), range(SIZE - 1)],
    ids=["chief", "one", "a host", "half", "every other", "all but one"],
)
def test_one_rank_warns_and_one_aborts(caplog, late):
    job = Job(late)
    job.wait(60)
    (warning,) = caplog.messages
    assert f"has waited 60 s for rank {late[0]} (is in work)" in warning
    assert job.num_questions == SIZE - 1

    job.wait(1800)
    assert len(job.aborted) == 1
    assert f"has waited 1800 s for rank {late[0]} (is in work)" in caplog.messages[-1]
    assert job.num_questions == 2 * (SIZE - 1)


def test_a_silent_chief_is_named(caplog):
    Job([0], silent=[0]).wait(60)
    (warning,) = caplog.messages
    assert "for rank 0 (does not answer" in warning


def test_a_rank_that_waits_to_exit_does_not_keep_others_from_aborting():
    job = Job([7], leaving=[0])
    job.wait(60)
    job.wait(1800)
    assert len(job.aborted) == 1


def test_a_question_from_an_earlier_barrier_hides_no_warning(caplog):
    job = Job([0])
    for rank in job.ranks[1:]:
        rank._handle(0, {"ask": [-1, False, False]})
    job.wait(60)
    assert len(caplog.messages) == 1


def test_without_a_mailbox_the_partner_names_a_rank_and_few_others_warn(caplog):
    job = Job([1234], is_elastic=True)
    job.wait(60, polls=2)
    assert len(caplog.messages) == 3
    assert "Rank 1235 has waited 60 s for rank 1234" in caplog.text
    job.wait(120, polls=2)
    assert len(caplog.messages) == 4
    assert "has waited 120 s for other ranks" in caplog.messages[-1]


@pytest.mark.parametrize("size", [1, 2, 6, 2048, 2310])
def test_each_rank_has_its_own_place(size):
    assert sorted(place_in_line(rank, size) for rank in range(size)) == list(range(size))
