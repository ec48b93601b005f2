"""The default launch on one host connects MPI's ranks without mpirun, and behaves as it does."""

import contextlib
import pathlib
import shutil
import signal
import subprocess
from unittest import mock

import psutil
import pytest

from tests.support.cli.run import TFDIST
from tests.support.cli.signals import wait_until
from tests.support.harness import launch_environ, skip_unless_installed
from tfdist.cli.pmix import find_library, shared_memory_environ

PREAMBLE = "import os, sys, time\nRANK = int(os.environ['OMPI_COMM_WORLD_RANK'])\n"
MPI = "from mpi4py import MPI\nworld = MPI.COMM_WORLD\n"


@contextlib.contextmanager
def started(folder, script, processes=2, **variables):
    skip_unless_installed("mpi")
    environ = launch_environ(folder) | variables
    environ.pop("PYTHONUNBUFFERED", None)
    command = [*TFDIST, "run", "-np", str(processes), "-c", PREAMBLE + script]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen(command, cwd=folder, env=environ, text=True, **pipes) as job:
        try:
            yield job
        finally:
            job.kill()


def test_ranks_form_one_world_on_one_host_also_inside_another_job(tmp_path):
    script = MPI + (
        "shared = world.Split_type(MPI.COMM_TYPE_SHARED)\n"
        "print(world.allgather(RANK), world.rank, shared.size)"
    )
    outer = {"PMIX_NAMESPACE": "outer", "PMIX_RANK": "0", "PMIX_SERVER_TMPDIR": "/absent"}
    with started(tmp_path, script, 3, **outer) as job:
        assert job.communicate(timeout=60) == ("[0, 1, 2] 0 3\n", "")
    assert job.returncode == 0


def test_rank_0_reads_stdin_and_its_lines_are_shown_at_once(tmp_path):
    with started(tmp_path, "if RANK == 0: print('name?'); print(sys.stdin.read())") as job:
        assert job.stdout.readline() == "name?\n"
        assert job.communicate("Ada", timeout=60)[0] == "Ada\n"


@pytest.mark.parametrize(
    ("script", "code", "message"),
    [
        (MPI + "if RANK: world.Abort(3)\nworld.Barrier()", 3, "Rank 1"),
        (MPI + "if RANK: os.kill(os.getpid(), 9)\nworld.Barrier()", 137, "SIGKILL"),
        (MPI + "if RANK: os._exit(0)\nworld.Barrier()", 1, "Rank 1 has exited without"),
        ("if RANK: sys.exit()\n" + MPI, 1, "Rank 1 has exited without"),
        (MPI + "world.Barrier()\nos._exit(0)", 0, ""),
        ("if RANK == 0: time.sleep(4)", 0, ""),
        (MPI + "MPI.Finalize()\nif RANK == 0: time.sleep(4)", 0, ""),
    ],
    ids=["abort", "killed", "unfinalized", "uninitialized", "all-abrupt", "no-mpi", "late"],
)
@pytest.mark.slow(except_for=["abort", "uninitialized"])
def test_a_job_ends_if_ranks_would_wait_forever_and_only_then(script, code, message, tmp_path):
    with started(tmp_path, script) as job:
        errors = job.communicate(timeout=60)[1]
    assert job.returncode == code
    assert message in errors


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL, signal.SIGHUP])
def test_no_shared_memory_is_left(number, tmp_path):
    script = MPI + "print(os.environ['OMPI_MCA_btl_sm_backing_directory']); time.sleep(90)"
    with started(tmp_path, script) as job:
        folder = pathlib.Path(job.stdout.readline().strip())
        assert list(folder.glob("*segment*"))
        if number == signal.SIGHUP:  # a terminal sends it to both
            psutil.Process(job.pid).children()[0].send_signal(number)
        job.send_signal(number)
        wait_until(lambda: not folder.exists())


def test_ctrl_z_suspends_the_ranks_until_the_job_is_continued(tmp_path):
    with started(tmp_path, MPI + "print(os.getpid()); time.sleep(90)") as job:
        rank = psutil.Process(int(job.stdout.readline()))
        (launcher,) = psutil.Process(job.pid).children()
        launcher.send_signal(signal.SIGTSTP)
        wait_until(lambda: rank.status() == psutil.STATUS_STOPPED)
        launcher.send_signal(signal.SIGCONT)
        wait_until(lambda: rank.status() != psutil.STATUS_STOPPED)


def test_the_users_settings_stay_and_a_small_dev_shm_is_avoided():
    assert "OMPI_MCA_btl" not in shared_memory_environ(2, {"OMPI_MCA_btl": "tcp,self"})
    with mock.patch.object(shutil, "disk_usage", return_value=mock.Mock(free=2**26)):
        assert "OMPI_MCA_btl_sm_backing_directory" not in shared_memory_environ(2, {})
        assert "OMPI_MCA_btl_sm_backing_directory" in shared_memory_environ(8, {})


def test_a_library_that_does_not_load_is_not_used(tmp_path):
    for name in ("bin/mpirun", "bin/ompi_info", "lib/libpmix.so.2"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    assert not find_library(str(tmp_path / "bin" / "mpirun"))
