"""A worker to which a callback's state cannot be sent is not started again."""

import subprocess
import sys
from unittest import mock

import pytest

from tests.support.cli.events import report
from tests.support.harness import launch_environ
from tfdist.cli.follow import _failure_summary
from tfdist.cli.member.roster import Roster
from tfdist.cli.output import Output
from tfdist.cli.start import Job
from tfdist.cli.workers import Workers
from tfdist.cluster.events import Kind
from tfdist.cluster.launch import LEFT_OUT, SAVES, STATE_REFUSED


@pytest.mark.slow(except_for=["1-78-False-0"])
@pytest.mark.parametrize("code", [0, 3])
@pytest.mark.parametrize(
    ("size", "lost", "is_replaced"),
    [(1, STATE_REFUSED, False), (1, LEFT_OUT, True), (2, STATE_REFUSED, True)],
)
def test_the_launcher_adds_no_more_workers(size, lost, is_replaced, code, monkeypatch):
    """Of two initial workers neither joins, so the code is the script's own."""
    first = mock.Mock(returncode=code, poll=mock.Mock(side_effect=[None] * 4 + [code]))
    start = mock.Mock(side_effect=[first, *(mock.Mock(poll=lambda: lost) for _ in range(9))])
    monkeypatch.setattr("tfdist.cli.host_pool.COOLDOWN_S", 0)
    monkeypatch.setattr(Workers, "_listens", lambda self, rank: True)
    add_worker = Workers._add_worker
    monkeypatch.setattr(
        Workers, "_add_worker", lambda self: first in self._running and add_worker(self)
    )
    with (
        mock.patch.dict("os.environ"),
        mock.patch("signal.signal"),
        mock.patch("subprocess.Popen", start),
    ):
        assert Workers(Job(size, (), ("x.py",), min_processes=1, max_processes=2)).run() == code
    assert start.call_count > 2 if is_replaced else start.call_count == 2


def test_the_wrapper_keeps_the_code(tmp_path):
    argv = [
        sys.executable,
        "-m",
        "tfdist.cli.rank",
        "sh",
        "-c",
        f'printf saving > "${SAVES}"; exit {STATE_REFUSED}',
    ]
    assert (
        subprocess.run(argv, env=launch_environ(tmp_path), timeout=60, check=False).returncode
        == STATE_REFUSED
    )


def test_the_summary_names_the_worker_and_the_cause():
    err = Output("tensorflow")
    err.take(report(Kind.FAILED, 2, "b", ["fractions.Fraction"], code=STATE_REFUSED))
    summary = _failure_summary(Output("tensorflow"), err, has_failed=False)
    assert all(
        part in summary
        for part in ("Rank 2 on b ended with code 78", "fractions.Fraction", "callback's state")
    )


@pytest.mark.parametrize(
    ("change", "runs", "code"), [(("end", 1), [1], 0), (("leave", "a:1"), [1, 2], STATE_REFUSED)]
)
def test_a_member_stays_and_offers_a_worker_only_to_the_next_run(change, runs, code, monkeypatch):
    """It starts the next run itself, so there the code is the script's own."""
    pytest.importorskip("pysyncobj")
    from tfdist.cli.member import member

    roster = Roster()
    trained = []
    pauses = []
    roster.offer("a:1", "a:2")
    roster.begin(1, ["a:1"])
    log = mock.Mock(roster=roster, change=lambda name, *values: getattr(roster, name)(*values))

    def sleep(seconds):
        pauses.append(seconds)
        assert len(pauses) < 100
        if len(pauses) == 20:
            log.change(*change)

    monkeypatch.setattr(member, "time", mock.Mock(sleep=sleep, monotonic=lambda: len(pauses)))
    monkeypatch.setattr(
        member.Member, "_train", lambda *_: trained.append(roster.run) or STATE_REFUSED
    )
    assert member.Member(log, "b:1", ["a:1", "b:1"], 1, ["x.py"]).run() == code
    assert trained == runs
    assert len(pauses) >= 20
