"""Launches whole user scripts on two ranks, and checks their results."""

import importlib.metadata
import importlib.util
import json
import os
import pathlib
import signal
import subprocess
import time

import pytest

from tests.support.cli.run import TFDIST
from tests.support.harness import launch_environ, ROOT, skip_unless_installed

SCRIPTS = pathlib.Path(__file__).parents[2] / "scripts/user_scripts.py"
LOOPBACK_ONLY = ROOT / "tests/system/loopback_only.sh"
REPEATS = int(os.environ.get("TFDIST_TEST_REPEATS", "1"))
TIMEOUT_S = 240 + 60 * REPEATS
# Those without `fit` come first, so that nothing that it sets up can help them.
EXPECTED = {
    "plain_loop": 1 - 0.5**3,
    "saved_model_call": 3.0,
    "mean_of_number": 0.75,
    "file_cache_outside_fit": 9.5,
    "cached_shuffle": 0,
    "time_limit": True,
    "resume_after_stop": [2, 6],
    "resume_with_ema": 0.0,
    "ctrl_c": True,
    "torch_generator": [1.0] * 32,
    "tracker_runs": 1,
    "tuned_loss_weight": True,
}
RACING = ("file_cache_outside_fit", "time_limit", "ctrl_c")
# They share a launch in this order: an earlier `fit` could seed torch, and a refusal ends the job.
THIRD_PARTY = {
    "torch_generator": "torch",
    "tracker_runs": "mlflow",
    "tuned_loss_weight": "optuna",
}


def selected(names):
    wanted = os.environ.get("TFDIST_TEST_SCRIPTS")
    if wanted:
        names = [name for name in names if name in wanted.split(",")]
    if not names:
        pytest.skip("not in TFDIST_TEST_SCRIPTS")
    return names


def check_launch(names, launcher, folder, environ):
    """Runs scripts in one job of two ranks, and checks the values of both."""
    skip_unless_installed(launcher.removesuffix("run"))
    argv = [*TFDIST, "run", "-np", "2", "--launcher", launcher, str(SCRIPTS), *names]
    if THIRD_PARTY.keys() & set(names):
        argv.insert(0, str(LOOPBACK_ONLY))
    environ = launch_environ(folder) | environ
    with subprocess.Popen(argv, cwd=folder, env=environ, stdin=subprocess.DEVNULL) as job:
        try:
            if "ctrl_c" in names:
                while job.poll() is None and not any(folder.glob("*-ctrl_c/training")):
                    time.sleep(0.1)
                job.send_signal(signal.SIGINT)
            code = job.wait(TIMEOUT_S)
        finally:
            job.kill()

    wrong = {}
    for index, name in enumerate(names):
        files = folder.glob(f"{index}-{name}/value*.json")
        values = [json.loads(file.read_text()) for file in files]
        if values != [pytest.approx(EXPECTED[name], abs=1e-5)] * 2:
            wrong[name] = values
    assert not wrong
    assert code == 0


def check_keras_scripts(launcher, folders, environ):
    names = selected([name for name in EXPECTED if name not in THIRD_PARTY])
    if importlib.metadata.version("keras").startswith("2."):
        pytest.skip("the scripts are written for Keras 3")
    check_launch(names, launcher, folders.mktemp("all"), environ)
    # A second Ctrl-C would kill a job, so each repetition is a launch.
    racing = [name for name in names if name in RACING]
    if racing:
        for _ in range(REPEATS - 1):
            check_launch(racing, launcher, folders.mktemp("racing"), environ)


def check_third_party_scripts(launcher, folder, environ):
    names = selected(list(THIRD_PARTY))
    for name in names:
        if importlib.util.find_spec(THIRD_PARTY[name]) is None:
            pytest.skip(f"needs {THIRD_PARTY[name]}")
    check_launch(names, launcher, folder, environ)
