"""Horovod's programs under Horovod's own launcher, on two test hosts."""

import pathlib
import subprocess
import sys

import pytest

from tests.horovod_api.oracle import FOLDER
from tests.support.harness import launch_environ, skip_unless_installed
from tests.support.netlab import Lab, why_not

WHY_NOT = why_not()
SCRIPT = f"""
import sys
sys.path.insert(0, {str(FOLDER.parents[1])!r})
import tfdist.horovod.tensorflow as hvd
from tests.horovod_api import oracle
oracle.check("warmup", "tape", "batch_norm", "local_variables")
print("checked", hvd.rank(), hvd.local_size(), hvd.is_homogeneous())
"""


@pytest.mark.slow
@pytest.mark.system
@pytest.mark.skipif(WHY_NOT is not None, reason=str(WHY_NOT))
@pytest.mark.parametrize("slots", [(1, 1), (2, 1)], ids=str)
def test_horovodrun_gives_horovods_weights(slots, tmp_path):
    skip_unless_installed("horovod")
    (tmp_path / "script.py").write_text(SCRIPT)
    with Lab(2) as lab:
        hosts = ",".join(f"{host}:{count}" for host, count in zip(lab.hosts, slots))
        options = f"-np {sum(slots)} -H {hosts} --network-interface eth0"
        path = f"{pathlib.Path(sys.executable).parent}:{lab.environ()['PATH']}"
        job = subprocess.run(
            lab.command(["horovodrun", *options.split(), sys.executable, "script.py"]),
            cwd=tmp_path,
            env=launch_environ(tmp_path) | {"PATH": path},
            capture_output=True,
            text=True,
            timeout=400,
        )
    assert job.returncode == 0, job.stdout + job.stderr
    local_sizes = [count for count in slots for _ in range(count)]
    for rank, local_size in enumerate(local_sizes):
        assert f"checked {rank} {local_size} {slots[0] == slots[1]}" in job.stdout
