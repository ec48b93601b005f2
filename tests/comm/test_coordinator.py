"""The coordinator, with ranks as threads of this process."""

import logging
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support.errors import refused
from tfdist.comm import coordinator
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.backends.local import LocalControlPlane
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.health import monitor
from tfdist.comm.health.consistency import are_equal, terms
from tfdist.errors import RankMismatchError


class ThreadControl(ControlPlane):
    """One rank of several in this process; only what a coordinator needs."""

    def __init__(self, rank, size, shared):
        self.rank = rank
        self.size = size
        self._shared = shared

    def all_gather_array(self, array):
        self._shared["rows"][self.rank] = array
        self._shared["barrier"].wait()
        joined = np.concatenate(self._shared["rows"])
        self._shared["barrier"].wait()
        return joined

    def broadcast_array(self, array, root=0):
        raise AssertionError

    def abort(self):
        self._shared["aborted"] = True


@pytest.fixture
def create_ranks(monkeypatch):
    monkeypatch.setattr(Coordinator, "_watch_exit", lambda self: None)

    def create(size):
        shared = {"rows": [None] * size, "barrier": threading.Barrier(size)}
        return [Coordinator(ThreadControl(rank, size, shared)) for rank in range(size)]

    return create


def on_all(coordinators, function):
    """Runs a function of (coordinator, rank) on all ranks; returns results or exceptions."""
    with ThreadPoolExecutor(len(coordinators)) as pool:
        futures = [
            pool.submit(function, coordinator, rank)
            for rank, coordinator in enumerate(coordinators)
        ]
    return [future.exception() or future.result() for future in futures]


def test_values_are_exchanged(create_ranks):
    assert (
        on_all(create_ranks(3), lambda coordinator, rank: coordinator.barrier("add", 10 * rank))
        == [30] * 3
    )
    assert (
        on_all(create_ranks(3), lambda coordinator, rank: coordinator.gather("list", 10 * rank))
        == [[0, 10, 20]] * 3
    )


def test_a_rank_whose_thread_has_ended_leaves(monkeypatch):
    """As under Ray Train, whose processes live on."""
    monkeypatch.setattr(coordinator, "_LEAVE_AFTER_ERROR_S", 0.1)
    monkeypatch.setattr(coordinator.atexit, "register", lambda function: None)
    monkeypatch.setattr(coordinator, "patch_excepthook", lambda: None)
    shared = {"rows": [None] * 2, "barrier": threading.Barrier(2)}

    def train(member, rank):
        if rank == 1:
            return None
        with refused(
            RankMismatchError,
            ranks="rank 1 left (its training function ended); rank 0 was about to: evaluate",
        ):
            member.barrier("evaluate")
        return "refused"

    results = {}

    def run(rank):
        results[rank] = train(Coordinator(ThreadControl(rank, 2, shared)), rank)

    threads = [threading.Thread(target=run, args=(rank,)) for rank in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(20)
    assert results == {0: "refused", 1: None}


def test_barriers_of_one_process():
    assert Coordinator(LocalControlPlane()).barrier("anything", 7) == 7
    assert Coordinator(LocalControlPlane()).gather("anything", 7) == [7]


def test_different_purposes_are_an_error_on_every_rank(create_ranks):
    errors = on_all(
        create_ranks(3),
        lambda coordinator, rank: coordinator.barrier("evaluate" if rank == 1 else "fit"),
    )
    for error in errors:
        assert isinstance(error, RankMismatchError)
        assert (
            "rank 0 was about to: fit; rank 1 was about to: evaluate; rank 2"
            in error.received["ranks"]
        )


def test_a_rank_that_left_is_named_with_its_reason(create_ranks, caplog):
    errors = on_all(
        create_ranks(2),
        lambda coordinator, rank: (
            coordinator.leave("ValueError: boom") if rank else coordinator.barrier("fit")
        ),
    )
    assert errors[0].received == {
        "ranks": "rank 1 left (ValueError: boom); rank 0 was about to: fit"
    }
    assert "rank 1 left" in caplog.text  # the one that left says so too


@pytest.mark.parametrize("failure", ["", "OSError: the stream has ended"])
def test_a_failure_is_told_from_the_end_of_a_script(create_ranks, failure):
    ranks = create_ranks(2)
    ranks[1]._failure = failure
    reasons = [failure] if failure else []
    error, _ = on_all(
        ranks,
        lambda coordinator, rank: (
            coordinator.leave(*reasons) if rank else coordinator.barrier("fit")
        ),
    )
    assert str(error).startswith("A rank has failed") == bool(failure)


@pytest.mark.parametrize(
    ("checksum", "failure", "warns"), [(7, "", False), (8, "", True), (7, "ValueError", False)]
)
def test_weights_are_compared_at_exit_unless_a_rank_failed(
    create_ranks, caplog, checksum, failure, warns
):
    ranks = create_ranks(2)
    ranks[0].weights_checksum = lambda: 7
    ranks[1].weights_checksum = lambda: checksum
    ranks[1]._failure = failure
    assert on_all(ranks, lambda coordinator, rank: coordinator.leave()) == [None, None]
    assert ("different weights" in caplog.text) == warns


def test_all_leave_together(create_ranks, caplog):
    assert on_all(
        create_ranks(2), lambda coordinator, rank: coordinator.leave(f"rank {rank} is done")
    ) == [
        None,
        None,
    ]
    assert not caplog.text


def test_equal_settings(create_ranks):
    assert on_all(
        create_ranks(2), lambda coordinator, rank: coordinator.compare("fit", {"epochs": 2})
    ) == [
        None,
        None,
    ]


def test_different_settings_are_named(create_ranks):
    errors = on_all(
        create_ranks(3),
        lambda coordinator, rank: coordinator.compare(
            "fit", {"fit": {"epochs": 2 + (rank == 2), "shuffle": True}}
        ),
    )
    for error in errors:
        assert isinstance(error, RankMismatchError)
        assert error.received == {"differences": ["fit.epochs: 2 on ranks 0 and 1, 3 on rank 2"]}


MISMATCHES = {
    "settings": lambda coordinator, rank: coordinator.compare("fit", {"epochs": rank}),
    "purposes": lambda coordinator, rank: coordinator.barrier(f"step {rank}"),
    "data": lambda coordinator, rank: coordinator.barrier("step", fingerprint=1 + rank),
}


@pytest.mark.timeout(30)
@pytest.mark.parametrize("kind", MISMATCHES)
def test_after_a_caught_mismatch_a_rank_that_leaves_is_noticed(create_ranks, kind):
    ranks = create_ranks(2)
    for error in on_all(ranks, MISMATCHES[kind]):
        assert isinstance(error, RankMismatchError)
    error, _ = on_all(
        ranks, lambda coordinator, rank: coordinator.leave() if rank else coordinator.barrier("fit")
    )
    assert "rank 1 left" in error.received["ranks"]
    with refused(RankMismatchError, call="predict", cause=str(error)):
        ranks[0].barrier("predict")


def test_ranks_learn_whether_their_states_are_equal(create_ranks):
    def compare(states):
        def enter(coordinator, rank):
            coordinator.state = states[rank]
            coordinator.barrier("step")
            return coordinator.is_state_equal

        return on_all(create_ranks(3), enter)

    assert compare("aaa") == [True] * 3
    assert compare("aab") == [False] * 3


def test_a_lost_connection_is_explained(create_ranks, monkeypatch):
    first, _ = create_ranks(2)
    monkeypatch.setattr(first._control, "all_reduce_array", lambda array: 1 / 0)
    with refused(RankMismatchError, before="fit", cause="ZeroDivisionError: division by zero"):
        first.barrier("fit")
    first.leave()  # does nothing more


def test_a_slow_rank_is_reported_once(create_ranks, monkeypatch, caplog):
    monkeypatch.setattr(monitor, "_WARN_AFTER_S", 0.2)
    with caplog.at_level(logging.WARNING):
        on_all(
            create_ranks(2),
            lambda coordinator, rank: (time.sleep(rank), coordinator.barrier("fit")),
        )
    assert caplog.text.count("other ranks, about to: fit") == 1


def test_a_failed_rank_aborts_if_the_others_do_not_reach_the_barrier(
    create_ranks, monkeypatch, caplog
):
    monkeypatch.setattr(coordinator, "_LEAVE_AFTER_ERROR_S", 0.1)
    first, _ = create_ranks(2)
    first._record_failure(ValueError("boom"))
    first._leave_at_exit()
    assert first._control._shared["aborted"]
    assert "Rank 0 failed (ValueError: boom)" in caplog.text
    first._control._shared["barrier"].abort()


def test_an_uncaught_exception_is_recorded_and_passed_on(monkeypatch):
    seen = []
    coordinator.patch_excepthook.undo()
    monkeypatch.setattr(sys, "excepthook", hook := lambda *args: seen.append(args))
    monkeypatch.setattr(coordinator.atexit, "register", lambda function: None)
    monkeypatch.setattr(coordinator, "_coordinators", [])
    monkeypatch.setattr(Coordinator, "_leave_after", lambda self, owner: None)
    coordinators = [Coordinator(ThreadControl(0, 2, {})) for _ in range(2)]
    try:
        sys.excepthook(ValueError, ValueError("boom\nin detail"), None)
    finally:
        coordinator.patch_excepthook.undo()
    assert [coordinator._failure for coordinator in coordinators] == ["ValueError: boom"] * 2
    assert len(seen) == 1
    assert sys.excepthook is hook


@pytest.mark.slow
@given(st.lists(st.sampled_from(["fit", "evaluate", "predict", ""]), min_size=1, max_size=9))
def test_sums_show_whether_all_texts_are_equal(texts):
    sums = [sum(numbers) for numbers in zip(*map(terms, texts), strict=True)]
    assert are_equal(sums, len(texts)) == (len(set(texts)) == 1)


def test_sums_of_many_ranks_fit_into_64_bits():
    assert max(terms(str(number))[1] for number in range(1000)) * 2**31 < 2**63


def test_the_texts_of_no_ranks_are_equal():
    assert are_equal((0, 0, 0, 0), 0)
