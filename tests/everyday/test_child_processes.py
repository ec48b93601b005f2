"""The children of a rank are no ranks, and a healthy job logs one line."""

import re
import subprocess

import pytest

from tests.support.cli.run import TFDIST
from tests.support.harness import (
    launch_environ,
    ROOT,
    skip_unless_installed,
)
from tests.support.steps import KERAS_3

pytestmark = pytest.mark.skipif(not KERAS_3, reason="the programs are written for Keras 3")


@pytest.mark.slow
@pytest.mark.parametrize("launcher", ["auto", "mpirun", "tensorflow", "horovodrun"])
def test_children_neither_join_nor_end_the_job(launcher, tmp_path):
    skip_unless_installed(launcher.removesuffix("run"))
    script = str(ROOT / "tests/everyday/child_processes.py")
    methods = ["fork", "spawn", "forkserver", "subprocess"]
    if launcher == "tensorflow":  # MPI and Horovod need such a child to end by `os._exit`
        methods.append("os.fork")
    job = subprocess.run(
        [*TFDIST, "run", "-np", "2", "--launcher", launcher, script, *methods],
        env=launch_environ(tmp_path),
        capture_output=True,
        text=True,
        timeout=400,  # each child imports TensorFlow
    )
    assert job.returncode == 0, job.stderr
    assert "2 ranks, weight 0.2000" in job.stdout
    # TensorFlow's C++ code writes some lines before it reads its log level.
    lines = [line for line in job.stderr.splitlines() if not re.search(r"\.cc:\d+\]|absl::", line)]
    assert len(lines) == 1, job.stderr
    assert "gradients are reduced" in lines[0]
