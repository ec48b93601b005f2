"""`tfdist selftest`, on logical CPUs."""

import json
import sys

import keras
import pytest
from typer.testing import CliRunner

import tfdist
from tests.harness import launch_environ, Layout, on_ranks
from tfdist.cli.app import app
from tfdist.cli.selftest import command, equality
from tfdist.cli.selftest.results import FEATURES


@pytest.fixture
def selftest(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def run(*arguments):
        done = CliRunner(env=launch_environ(tmp_path)).invoke(app, ["selftest", *arguments])
        return done, json.loads((tmp_path / "tfdist-selftest.json").read_text())

    return run


@pytest.mark.slow
def test_two_processes_pass_and_the_report_says_what_was_skipped(selftest):
    done, report = selftest(
        "-np", "2", "--launcher", "tensorflow", "--only", "sharding,compression,bandwidth"
    )
    assert done.exit_code == 0, done.output
    statuses = {result["name"]: result["status"] for result in report["results"]}
    assert statuses == {
        "devices": "measured",
        "sharding": "passed",
        "compression": "skipped",
        "bandwidth": "measured",
    }
    assert "stay on the devices" in done.output


@pytest.mark.slow(except_for=["raise OSError('no device')"])
@pytest.mark.parametrize(
    "program", ["raise OSError('no device')", "import time; time.sleep(60)", "pass"]
)
def test_a_job_that_crashes_hangs_or_says_nothing_fails(selftest, monkeypatch, program):
    monkeypatch.setattr(
        command, "job_command", lambda job, launcher: ([sys.executable, "-S", "-c", program], {})
    )
    done, report = selftest("--only", "plain", "--timeout-s", "1")
    assert (
        done.exit_code,
        [(result["name"], result["status"]) for result in report["results"]],
    ) == (1, [("plain", "failed")])


def test_an_unknown_check_is_refused():
    assert CliRunner().invoke(app, ["selftest", "--only", "nothing"]).exit_code == 2
    assert set(FEATURES) == set(equality.CASES)


@pytest.mark.skipif(keras.__version__ < "3", reason="one stack is enough")
@on_ranks(Layout(1, 2))
def test_a_wrong_sum_fails():
    from tfdist.comm.local_devices import LocalDevices

    LocalDevices.all_reduce = lambda self, values, **_: [copies[0] for copies in values]
    assert equality.check("plain", tfdist.HierarchicalStrategy()).status == "failed"
