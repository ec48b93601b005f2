"""Events decide which output of a rank is shown, and the wording of its log does not."""

import collections
import io
import logging
import os
import subprocess
import sys
import time
from unittest import mock

import pytest

from tfdist.cli import rank
from tfdist.cli.output import Output, Report
from tfdist.cluster import events
from tfdist.cluster.events import CAPTURED, Kind, MARKER, tell_wrapper
from tfdist.comm.backends.tcp import rendezvous
from tfdist.comm.health import monitor
from tfdist.elastic.retry import Retrier


@pytest.fixture
def wrapped(monkeypatch, capsys):
    """Returns a function that runs a script's code as rank 1, and returns the job's `Output`."""

    def run(script):
        pipe = io.StringIO()
        handler = logging.StreamHandler(pipe)
        handler.setFormatter(logging.Formatter("%(levelname)s %(message)s"))
        with monkeypatch.context() as patch:
            patch.setenv(CAPTURED, "1")
            patch.setattr(sys, "__stderr__", pipe)
            patch.setattr(events, "_is_pipe", lambda stream: stream is pipe)
            patch.setattr(logging.getLogger("tfdist"), "handlers", [handler])
            script(pipe)
        pipe.seek(0)
        rank._collect_tail(1, pipe, collections.deque())
        output = Output("tensorflow")
        output.take(capsys.readouterr().err)
        return output

    return run


def test_a_sentence_is_no_event(wrapped):
    text = "Rank 1 has waited 60 s\n2 ranks go on after 0.10 s.\nEpoch 2\n"
    assert wrapped(lambda pipe: pipe.write(text)).shown == ""


def test_the_new_first_rank_is_shown_from_then_on(wrapped):
    def script(pipe):
        pipe.write("Epoch 1\n")
        Retrier(mock.Mock(rank=0, size=3), mock.Mock(), mock.Mock())._record({1, 2}, 0.1)
        pipe.write("Epoch 2\n")

    assert wrapped(script).shown == "WARNING Lost rank 0. 2 ranks go on after 0.10 s.\nEpoch 2\n"


def test_only_the_warning_of_a_slow_start_is_shown(wrapped, monkeypatch):
    monkeypatch.setattr(rendezvous, "_WARN_S", 0)

    def script(pipe):
        pipe.write("before\n")
        with rendezvous.warn_if_slow(mock.Mock(rank=1, launcher="Slurm", master=""), 9):
            while "WARNING" not in pipe.getvalue():
                time.sleep(0.01)
        pipe.write("after\n")

    (line,) = wrapped(script).shown.splitlines()
    assert line.startswith("WARNING Rank 1 has waited 0 s")


@pytest.mark.parametrize(("idle_s", "level"), [(61, "WARNING"), (10_000, "ERROR")])
def test_a_stall_is_shown(wrapped, monkeypatch, idle_s, level):
    monkeypatch.setattr(monitor, "_FLUSH_S", 0)
    monkeypatch.setenv("TFDIST_STALL_TIMEOUT_S", "100")
    control = mock.Mock(rank=1, size=2, late_ranks=lambda: [0])
    waiting = monitor.Monitor(control, mock.Mock(), is_elastic=False)
    waiting.enter_barrier(monitor.Wait("fit", is_request=True))
    waiting._idle_s = idle_s
    assert wrapped(lambda _: waiting._check_stall()).shown.startswith(f"{level} Rank 1 has waited")


@pytest.mark.parametrize("length", [5, rank._LINE_LENGTH - 5])
def test_a_traceback_is_reported_after_an_unfinished_line(wrapped, length):
    def script(pipe):
        pipe.write(f"a {MARKER} of the script\n" + "x" * length)
        tell_wrapper(Kind.UNCAUGHT)

    output = wrapped(script)
    assert output.shown == ""
    assert output.exceptions == {
        1: Report(mock.ANY, None, [f"a {MARKER} of the script", "x" * length])
    }


def test_an_event_stays_out_of_the_file_of_a_redirected_stream(tmp_path):
    script = "from tfdist.cluster.events import *; tell_wrapper(Kind.BECAME_FIRST)"
    with open(tmp_path / "log", "w") as log:
        output = subprocess.check_output(
            [sys.executable, "-c", script], stderr=log, env=os.environ | {CAPTURED: "1"}, text=True
        )
    assert output == events.Event(Kind.BECAME_FIRST).encode()
    assert (tmp_path / "log").read_text() == ""
