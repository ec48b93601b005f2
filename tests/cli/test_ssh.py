"""`tfdist run` between test hosts, through OpenSSH."""

import contextlib
import json
import os
import pathlib
import secrets
import signal
import subprocess
import sys

import psutil
import pytest

from tests.support.cli.environ import AWKWARD
from tests.support.cli.run import TFDIST
from tests.support.cli.signals import is_alive, wait_until
from tests.support.harness import launch_environ, skip_unless_installed
from tests.support.netlab import Lab, SSH_PORT, SSHD, why_not

WHY_NOT = why_not() if SSHD.exists() else "openssh-server is not installed"
pytestmark = [
    pytest.mark.slow,
    pytest.mark.system,
    pytest.mark.skipif(WHY_NOT is not None, reason=str(WHY_NOT)),
]
SECRET = secrets.token_hex(8)
FORWARDED = {"MY_TOKEN": SECRET + AWKWARD, "CLOUD_KEY": SECRET, "TF_TOKEN": SECRET}
SCRIPT = """
import json, os, pathlib, socket, time
from tfdist.cluster.launch import read_launch
launch = read_launch(os.environ)
if launch.backend == "mpi":
    from mpi4py import MPI
    assert MPI.COMM_WORLD.allreduce(1) == launch.size
if launch.addresses:
    host, port = launch.addresses[launch.rank].split(":")
    server = socket.create_server((host, int(port)))
names = ["MY_TOKEN", "CLOUD_KEY", "TF_TOKEN", "UNNAMED", "NCCL_SOCKET_IFNAME", "USER"]
report = {name: os.getenv(name) for name in names}
report |= {"pid": os.getpid(), "host": socket.gethostname()}
try:
    pathlib.Path(f"{launch.rank}.tmp").write_text(json.dumps(report))
    os.rename(f"{launch.rank}.tmp", f"{launch.rank}.json")
    time.sleep(120)
except KeyboardInterrupt:
    pathlib.Path(f"{launch.rank}.saved").touch()
"""


def lab_environ(lab, folder):
    path = f"{pathlib.Path(sys.executable).parent}:{lab.environ()['PATH']}"
    return launch_environ(folder) | {"PATH": path}


@contextlib.contextmanager
def started(lab, folder, options):
    (folder / "script.py").write_text(SCRIPT)
    options += f" --ssh-port {SSH_PORT} --interface eth0 -x MY_TOKEN -x CLOUD_* script.py"
    environ = lab_environ(lab, folder) | FORWARDED | {"UNNAMED": SECRET, "TFDIST_KEY": SECRET}
    command = lab.command([*TFDIST, "run", *options.split()])
    with subprocess.Popen(command, cwd=folder, env=environ, stdin=subprocess.DEVNULL) as job:
        try:
            yield job
        finally:
            job.kill()


def await_reports(lab, job, folder, ranks):
    """Returns what the ranks see, and checks all command lines of all hosts until they run."""
    files = [folder / f"{rank}.json" for rank in ranks]

    def have_started():
        assert job.poll() is None
        is_complete = all(file.exists() for file in files)
        for host in lab.hosts:
            for pid in lab.pids(host):
                with contextlib.suppress(psutil.NoSuchProcess):
                    process = psutil.Process(pid)
                    if SECRET in " ".join(process.cmdline()):
                        pytest.fail(f"{process.name()} on {host} shows a forwarded value")
        return is_complete

    wait_until(have_started)
    reports = [json.loads(file.read_text()) for file in files]
    for report in reports:
        assert {name: report[name] for name in FORWARDED} == FORWARDED
        assert report["NCCL_SOCKET_IFNAME"].removeprefix("=") == "eth0"
    return reports


@pytest.mark.parametrize("launcher", ["tensorflow", "mpirun", "mpirun --min-np 1", "horovodrun"])
def test_variables_users_and_ctrl_c(launcher, tmp_path):
    skip_unless_installed(launcher.partition("run")[0])
    with Lab(3) as lab:
        logins = lab.start_sshd()
        hosts = f"root@{lab.hosts[0]}:1,{logins[1]}:2,trainer2@{lab.address(lab.hosts[2])}:1"
        with started(lab, tmp_path, f"--launcher {launcher} -H {hosts}") as job:
            reports = await_reports(lab, job, tmp_path, range(4))
            job.send_signal(signal.SIGINT)
            assert job.wait(30) == (130 if "--min-np" in launcher else 0)
    assert [lab.hosts.index(report["host"]) for report in reports] == [0, 1, 1, 2]
    assert [report["USER"] for report in reports[1:]] == ["trainer1", "trainer1", "trainer2"]
    assert reports[1]["UNNAMED"] == (SECRET if launcher == "horovodrun" else None)
    assert len(list(tmp_path.glob("*.saved"))) == 4


@pytest.mark.parametrize("launcher", ["tensorflow", "mpirun"])
def test_one_user_at_all_addresses(launcher, tmp_path):
    skip_unless_installed(launcher.partition("run")[0])
    with Lab(3) as lab:
        lab.start_sshd("trainer")
        hosts = ",".join(f"trainer@{lab.address(host)}" for host in lab.hosts)
        with started(lab, tmp_path, f"--launcher {launcher} -H {hosts}") as job:
            reports = await_reports(lab, job, tmp_path, range(3))
    assert [report["host"] for report in reports] == lab.hosts


def test_an_elastic_job_adds_a_host_and_logs_in_again_after_a_lost_connection(tmp_path):
    discovery = tmp_path / "hosts.sh"
    discovery.write_text("#!/bin/sh\ncat hosts")
    discovery.chmod(0o755)
    with Lab(3) as lab:
        logins = lab.start_sshd()
        (tmp_path / "hosts").write_text(f"{logins[1]}:1")
        options = f"--min-np 1 --max-np 3 --host-discovery-script {discovery}"
        with started(lab, tmp_path, options) as job:
            await_reports(lab, job, tmp_path, [0])
            (tmp_path / "hosts").write_text(f"{logins[1]}:2 {logins[2]}:1")
            reports = await_reports(lab, job, tmp_path, range(3))
            ranks = [psutil.Process(report["pid"]) for report in reports]
            processes = psutil.Process(job.pid).children()[0].children()
            clients = [process for process in processes if process.name() == "ssh"]
            assert len(clients) == 2

            next(client for client in clients if logins[2] in client.cmdline()).kill()
            (replacement,) = await_reports(lab, job, tmp_path, [3])
            assert replacement["host"] == lab.hosts[2]
            assert [is_alive(rank) for rank in ranks] == [True, True, False]

            ranks.append(psutil.Process(replacement["pid"]))
            job.kill()
            wait_until(lambda: not any(map(is_alive, ranks)))


def test_a_job_ends_although_a_host_is_unreachable(tmp_path):
    with Lab(2) as lab:
        login = lab.start_sshd()[1]
        with started(lab, tmp_path, f"--launcher tensorflow --grace-period 0 -H {login}") as job:
            await_reports(lab, job, tmp_path, [0])
            lab.cut(1)
            job.terminate()
            assert job.wait(10) == 128 + signal.SIGKILL


def test_mpirun_logs_in_to_all_of_many_hosts_itself(tmp_path):
    """The stand-in for ssh records the host that each login comes from."""
    skip_unless_installed("mpi")
    with Lab(67) as lab:
        environ = lab_environ(lab, tmp_path)
        (tmp_path / "ssh").write_text(
            f'#!/bin/sh\nhostname >> {tmp_path}/origins\nPATH="{environ["PATH"]}" exec ssh "$@"\n'
        )
        (tmp_path / "ssh").chmod(0o755)
        environ["PATH"] = f"{tmp_path}{os.pathsep}{environ['PATH']}"
        argv = [*TFDIST, "run", "--launcher", "mpirun", "-H", ",".join(lab.hosts), "true"]
        lab.run(argv, 60, environ)
    assert (tmp_path / "origins").read_text().split() == [lab.hosts[0]] * 66
