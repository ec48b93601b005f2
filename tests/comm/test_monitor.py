"""Stalled and failed ranks, as threads of this process that are connected by TCP."""

import contextlib
import threading
import time

import keras
import numpy as np
import pytest

from tests.support.comm.backends.tcp.mesh import addresses, run_ranks
from tests.support.errors import refused
from tfdist.cluster.launch import STALL_TIMEOUT
from tfdist.comm.backends.local import LocalControlPlane
from tfdist.comm.backends.tcp.control_plane import TcpControlPlane
from tfdist.comm.backends.tcp.transport import TcpTransport
from tfdist.comm.coordinator import Coordinator
from tfdist.comm.health import monitor
from tfdist.errors import InvalidArgumentError, RankMismatchError


@pytest.fixture
def run(monkeypatch):
    """Runs a function of (coordinator, rank) on three ranks; `run.aborted` stands for the end of
    the job.
    """

    def run(function):
        def work(mesh):
            coordinator = Coordinator(TcpControlPlane(TcpTransport(mesh)))
            coordinator.barrier("start")
            try:
                return function(coordinator, mesh.rank)
            finally:
                coordinator.monitor.stop()

        return run_ranks(addresses(3), work)

    run.aborted = threading.Event()
    monkeypatch.setattr(Coordinator, "_watch_exit", lambda self: None)
    monkeypatch.setattr(TcpControlPlane, "abort", lambda self: run.aborted.set())
    for name, value in {
        "_POLL_S": 0.01,
        "_FLUSH_S": 0,
        "_ANSWER_S": 0.5,
        "_DEFAULT_TIMEOUT_S": 0.3,
    }.items():
        monkeypatch.setattr(monitor, name, value)
    monkeypatch.setattr(monitor, "_INTERRUPT_S", 0.3)
    monkeypatch.setattr(monitor, "_ABORT_S", 0.5)
    return run


def fit(coordinator):
    return coordinator.monitor.watching("fit", lambda error: False)


@pytest.mark.slow(except_for=["False-is in work"])
@pytest.mark.parametrize(("is_stopped", "what"), [(False, "is in work"), (True, "does not answer")])
def test_a_stalled_rank_is_named(run, caplog, is_stopped, what):
    def work(coordinator, rank):
        with fit(coordinator):
            coordinator.barrier("step")
            if rank == 2:
                if is_stopped:
                    coordinator.monitor.stop()
                run.aborted.wait(10)
            coordinator.barrier("step")

    run(work)
    assert run.aborted.is_set()
    assert f"has waited 0.3 s for rank 2 ({what}" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("is_explicit", [False, True])
def test_by_default_a_rank_may_work_alone_before_fit(run, monkeypatch, is_explicit):
    def work(coordinator, rank):
        run.aborted.wait(0 if rank else 10 if is_explicit else 0.8)
        with fit(coordinator):
            coordinator.barrier("step")

    monkeypatch.setenv(STALL_TIMEOUT, "0.3" * is_explicit)
    run(work)
    assert run.aborted.is_set() == is_explicit


def quick_execute(duration_s):
    """Named as the function by which TensorFlow runs a graph."""
    time.sleep(duration_s)


@pytest.mark.slow
@pytest.mark.parametrize("num_calls", [1, 50])
def test_a_long_callback_on_all_ranks_is_a_stall_only_if_one_call_hangs(run, num_calls):
    def work(coordinator, rank):
        with fit(coordinator):
            coordinator.barrier("step")
            for _ in range(num_calls):
                quick_execute(1 / num_calls)

    run(work)
    assert run.aborted.is_set() == (num_calls == 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("timeout", "num_calls", "aborts"), [("", 50, False), ("", 1, True), ("0.3", 50, True)]
)
def test_a_callback_ends_the_job_only_by_a_hanging_call_or_an_explicit_limit(
    run, monkeypatch, timeout, num_calls, aborts
):
    def compute(logs):
        for _ in range(num_calls):
            quick_execute(1.5 / num_calls)

    def work(coordinator, rank):
        with fit(coordinator):
            coordinator.barrier("step")
            if rank == 0:
                callback = keras.callbacks.LambdaCallback(on_train_begin=compute)
                keras.callbacks.CallbackList([callback]).on_train_begin()
            coordinator.barrier("step")

    monkeypatch.setenv(STALL_TIMEOUT, timeout)
    run(work)
    assert run.aborted.is_set() == aborts


@pytest.mark.slow
def test_a_rank_that_computes_before_it_raises_alike_is_not_aborted(run, monkeypatch):
    def work(coordinator, rank):
        with contextlib.suppress(KeyError), coordinator.monitor.watching("fit", lambda error: True):
            for _ in range(0 if rank else 50):
                quick_execute(0.02)
            raise KeyError
        coordinator.barrier("continue")

    monkeypatch.setenv(STALL_TIMEOUT, "0")
    run(work)
    assert not run.aborted.is_set()


@pytest.mark.slow(except_for=["True"])
@pytest.mark.parametrize("can_block", [False, True])
def test_a_graph_is_aborted_only_if_it_can_block_however_long_the_failed_step_took(
    run, monkeypatch, caplog, can_block
):
    def work(coordinator, rank):
        coordinator.monitor.graphs_can_block = can_block
        with contextlib.suppress(KeyError), coordinator.monitor.watching("fit", lambda error: True):
            coordinator.monitor._idle_s = 100.0
            quick_execute(0 if rank else 1)
            raise KeyError("boom")
        have_raised.wait(5)

    monkeypatch.setenv(STALL_TIMEOUT, "0")
    monkeypatch.setattr(monitor, "_ABORT_S", 0.1)
    have_raised = threading.Barrier(3)
    assert run(work) == [None] * 3
    assert run.aborted.is_set() == ("failed (KeyError: 'boom')" in caplog.text) == can_block


def test_ranks_that_wait_within_a_step_raise_and_none_takes_another(run, monkeypatch):
    def work(coordinator, rank):
        transport = TcpTransport(
            coordinator._control._transport._mesh, interrupt=coordinator.monitor.interrupt
        )
        tensors = TcpControlPlane(transport.among([[0, 1, 2]]))
        reason = "rank 1 left (KeyError: 'boom')"
        expected = (
            pytest.raises(KeyError) if rank == 1 else refused(RankMismatchError, ranks=reason)
        )
        with expected, coordinator.monitor.watching("fit", lambda error: True):
            coordinator.barrier("step")
            if rank == 1:
                raise KeyError("boom")
            tensors.all_reduce_array(np.ones(3))
        have_raised.wait(5)
        with refused(RankMismatchError, ranks=reason):
            coordinator.barrier("step")
        coordinator.leave()

    monkeypatch.setenv(STALL_TIMEOUT, "0")
    monkeypatch.setattr(monitor, "_ABORT_S", 3)
    have_raised = threading.Barrier(3)
    assert run(work) == [None] * 3
    assert not run.aborted.is_set()


@pytest.mark.slow(except_for=["readers0"])
@pytest.mark.parametrize("readers", [[0], [0, 2]])
def test_a_rank_in_a_request_raises_and_all_can_fit_again(run, monkeypatch, readers):
    def work(coordinator, rank):
        for _ in range(2):
            expected = (
                pytest.raises(KeyError)
                if rank == 1
                else pytest.raises(RankMismatchError, match=r"1 left \(KeyError")
            )
            with expected, fit(coordinator):
                coordinator.barrier("step")
                if rank == 1:
                    raise KeyError
                coordinator.request("weights") if rank in readers else coordinator.barrier("step")
            have_raised.wait(5)
        return coordinator.barrier("step", 1), coordinator.is_any_preempted

    monkeypatch.setenv(STALL_TIMEOUT, "0")
    have_raised = threading.Barrier(3)
    assert run(work) == [(3, False)] * 3


@pytest.mark.slow
def test_a_failed_rank_may_finish_its_checkpoint_after_the_others_have_raised(run, monkeypatch):
    def work(coordinator, rank):
        with contextlib.suppress(KeyError, RankMismatchError), fit(coordinator) as announce:
            if rank == 0:
                announce(KeyError())
                have_raised.wait(5)
                time.sleep(1)
                raise KeyError
            coordinator.barrier("step")
        if rank:
            have_raised.wait(5)
        coordinator._record_failure(KeyError())
        coordinator._leave_at_exit()

    monkeypatch.setenv(STALL_TIMEOUT, "0")
    monkeypatch.setattr("tfdist.comm.coordinator._LEAVE_AFTER_ERROR_S", 0.5)
    have_raised = threading.Barrier(3)
    assert run(work) == [None] * 3
    assert not run.aborted.is_set()


@pytest.mark.slow
def test_the_rank_with_the_cause_exits_first(run, monkeypatch):
    def work(coordinator, rank):
        with contextlib.suppress(KeyError, RankMismatchError), fit(coordinator):
            if rank == 0:
                raise KeyError
            coordinator.barrier("step")
        have_raised.wait(5)
        coordinator._leave_at_exit()
        return time.monotonic()

    monkeypatch.setenv(STALL_TIMEOUT, "0")
    have_raised = threading.Barrier(3)
    cause, *others = run(work)
    assert min(others) > cause + 0.5


@pytest.mark.slow
def test_ranks_that_exit_wait_for_the_chief_and_serve_it(run, monkeypatch):
    def work(coordinator, rank):
        coordinator.serve = (served := []).append
        if rank == 0:
            time.sleep(0.8)
            coordinator.request("weights")
        coordinator.leave()
        return served

    monkeypatch.setenv(STALL_TIMEOUT, "0.3")
    assert run(work) == [[["weights", "", ""]]] * 3
    assert not run.aborted.is_set()


@pytest.mark.parametrize("has_local_steps", [False, True])
def test_a_caught_error_reaches_the_others_and_all_can_fit_again(run, monkeypatch, has_local_steps):
    def work(coordinator, rank):
        expected = (
            pytest.raises(KeyError)
            if rank == 1
            else pytest.raises(RankMismatchError, match=r"left \(.*KeyError")
        )
        with expected, fit(coordinator):
            coordinator.barrier("step")
            if rank == 1:
                raise KeyError
            for _ in range(500):
                coordinator.monitor.begin_step()
                time.sleep(0.01) if has_local_steps else coordinator.barrier("step")
        have_raised.wait(5)
        with fit(coordinator):
            return coordinator.barrier("step", 1)

    monkeypatch.setenv(STALL_TIMEOUT, "0")
    have_raised = threading.Barrier(3)
    assert run(work) == [3] * 3


def test_ranks_that_raise_alike_at_different_times_fit_again(run):
    def work(coordinator, rank):
        with contextlib.suppress(KeyError), fit(coordinator):
            time.sleep(0.1 * rank)
            raise KeyError
        time.sleep(0.1)
        with fit(coordinator):
            return coordinator.barrier("step", 1)

    assert run(work) == [3] * 3


def test_ranks_of_different_speed_agree_on_a_local_step(run, monkeypatch):
    def work(coordinator, rank):
        for step in range(1000):
            time.sleep(0.004 * (rank + 1))
            if coordinator.monitor.end_local_step(wants_barrier=rank == 2 and step >= 3):
                return coordinator.gather("stop", step) == [step] * 3
        return False

    assert run(work) == [True] * 3


@pytest.mark.parametrize("text", ["-1", "nan", "10m"])
def test_a_timeout_is_a_number_of_seconds(monkeypatch, text):
    monkeypatch.setenv(STALL_TIMEOUT, text)
    with refused(InvalidArgumentError, **{STALL_TIMEOUT: text}):
        Coordinator(LocalControlPlane())
