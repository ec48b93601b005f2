"""The filtering of a job's output, without processes."""

import pytest

from tests.support.cli.events import report
from tfdist.cli.follow import _failure_summary
from tfdist.cli.output import Output, Report, summarize
from tfdist.cluster.events import Event, Kind, MARKER

BOX = (
    "-" * 74
    + "\nprterun detected that one or more processes exited with non-zero status\n"
    + "-" * 74
    + "\n"
)


def shown(launcher, *pieces):
    output = Output(launcher)
    return "".join([*map(output.take, pieces), output.end()]), output


@pytest.mark.parametrize(
    ("launcher", "pieces", "text"),
    [
        ("mpirun", ["Epoch 1\r", "Epoch 1 done\n"], "Epoch 1\rEpoch 1 done\n"),
        ("mpirun", ["a\n" + BOX + "b\n"], "a\nb\n"),
        ("mpirun", ["--", "help\n"], "--help\n"),
        ("mpirun", ["- one\n", "no end"], "- one\nno end"),
        # A script's own rule.
        ("mpirun", ["-" * 80 + "\n", "epoch 1\n", "-" * 80], "-" * 80 + "\nepoch 1\n" + "-" * 80),
        ("mpirun", ["-" * 80 + "\n" + "-" * 80 + "\n"], 2 * ("-" * 80 + "\n")),
        ("horovodrun", ["[0]<stdout>:a\n[0]<std", "out>:b\n"], "a\nb\n"),
        ("horovodrun", ["[1,0]<stdout>:a\nno prefix\n"], "a\nno prefix\n"),  # over MPI
        (
            "horovodrun",
            ["[0]<stderr>:a\nTraceback (most recent call last):\nRuntimeError: Horovod detected\n"],
            "a\n",
        ),
    ],
)
def test_filtering(launcher, pieces, text):
    assert shown(launcher, *pieces)[0] == text


def test_a_line_is_shown_before_it_ends():
    assert Output("mpirun").take("Epoch 1 ") == "Epoch 1 "


def test_the_launchers_messages_are_recorded():
    assert "".join(shown("mpirun", BOX)[1].launcher_lines) == BOX
    assert shown("horovodrun", "Traceback (most recent call last):\n", "x\n")[1].launcher_lines[
        1:
    ] == ["x\n"]


@pytest.mark.parametrize("launcher", ["mpirun", "horovodrun"])
def test_failure_reports_survive_any_chunking(launcher):
    tail = ["Traceback:", f'ValueError: "nö"\r{MARKER}']
    lines = report(Kind.FAILED, 1, "b", tail, code=1)
    if launcher == "horovodrun":
        lines = "".join(f"[1]<stderr>:{line}\n" for line in lines.splitlines())
    for cut in range(1, len(lines)):
        text, output = shown(launcher, lines[:cut], lines[cut:])
        assert text == ""
        assert output.failures == {1: Report("b", 1, tail)}


def test_a_failure_within_a_line_of_rank_0():
    text, output = shown("mpirun", "Epoch 1 ", report(Kind.FAILED, 1, "b", [], code=-9))
    assert text == "Epoch 1 "
    assert output.failures == {1: Report("b", -9)}


@pytest.mark.parametrize(
    "line",
    [
        Event(Kind.STARTED, pid=-1, host="b", address="b").encode(),
        Event(Kind.STARTED, pid=7, host="b", address="-v").encode(),
        Event(Kind.STARTED, pid="7", host="b", address="b").encode(),
        Event(Kind.OUTPUT, text="of no report").encode(),
        f'{MARKER}{{"kind": "sta\n',
        f'{MARKER}{{"kind": "unknown"}}\n',
        f"{MARKER}7\n",
    ],
)
def test_an_invalid_event_is_dropped(line):
    text, output = shown("mpirun", line, "next\n")
    assert (text, output.started, output.failures) == ("next\n", {}, {})


def test_identical_failures_are_reported_once():
    failures = {
        0: Report("a", 1, []),
        1: Report("b", 1, ["Traceback", "ValueError: no", "a line of TensorFlow's"]),
        2: Report("b", -11, ["Fatal"]),
        3: Report("b", -11, ["Fatal"]),
        4: Report("b", -9, ["Epoch 1"]),
        5: Report("b", 1, ["ValueError: by LAUNCHER_RANK=5"]),
        6: Report("b", 1, ["ValueError: by LAUNCHER_RANK=6"]),
    }
    assert summarize(failures, "Traceback\nValueError: no\nEpoch 1\n") == (
        "Rank 0 on a ended with code 1.\n"
        "Rank 1 on b ended with code 1, for the same reason.\n"
        "Rank 2 on b was killed by SIGSEGV. Its last output:\n    Fatal\n"
        "Rank 3 on b was killed by SIGSEGV, for the same reason.\n"
        "Rank 4 on b was killed by SIGKILL.\n"
        "Rank 5 on b ended with code 1. Its last output:\n    ValueError: by LAUNCHER_RANK=5\n"
        "Rank 6 on b ended with code 1, for the same reason.\n"
    )


def test_a_signal_without_a_name_is_reported_by_its_number():
    assert Report("host", -40).ending == "host was killed by signal 40"


def test_an_exception_is_held_back_and_is_no_failure_report():
    tail = ["  File a", "", "ValueError: no"]
    text, output = shown("mpirun", *report(Kind.RAISED, 1, "b", tail))
    assert text == ""
    assert output.failures == {}
    assert output.exceptions == {1: Report("b", None, tail)}


def test_a_traceback_follows_the_launchers_message_if_no_rank_reported_its_exit():
    lines = report(Kind.RAISED, 1, "b", ["  File a", "ValueError: no"])
    _, stdout = shown("mpirun")
    _, stderr = shown("mpirun", lines, BOX)

    summary = _failure_summary(stdout, stderr, has_failed=True)

    assert summary.index("prterun detected") < summary.index("File a")
    assert summary.count("ValueError: no") == 1
