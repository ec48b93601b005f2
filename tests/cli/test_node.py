"""What `tfdist run` and the other commands start on one node of a larger job."""

import json
import os
from unittest import mock

import pytest
from typer.testing import CliRunner

from tests.support.cluster.platform_variables import (
    generic,
    LOOPBACK_HOSTS,
    PLATFORMS,
    srun_pmix,
    tfjob,
)
from tests.support.errors import refused
from tfdist.cli.app import app
from tfdist.cli.node import as_node, read_node
from tfdist.cli.run import inherited_environ, job_command
from tfdist.cli.start import Job
from tfdist.cluster.launch import MASTER_PORT, read_launch, SAVES, START_TIMEOUT
from tfdist.cluster.platforms import INDEPENDENT
from tfdist.comm.backends.tcp.ports import free_ports
from tfdist.errors import InvalidArgumentError

NODE = generic(LOOPBACK_HOSTS, 1, 23456)
MPIRUN = {"OMPI_COMM_WORLD_RANK": "1", "OMPI_COMM_WORLD_SIZE": "2"}


def planned(environ, *options):
    result = CliRunner(env=environ).invoke(app, ["run", "--json", *options, "train.py"])
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


@pytest.mark.parametrize("platform", [*PLATFORMS, srun_pmix])
def test_run_joins_the_job_around_it_unless_told_otherwise(platform):
    environ = platform(LOOPBACK_HOSTS, 0, 23456)
    assert "--node" in planned(environ, "-np", "2")["command"]
    assert INDEPENDENT not in planned(environ)["environ"]
    assert "--node" not in planned(environ, "-H", "localhost:2")["command"]
    assert "--node" not in planned(environ | {SAVES: "of a rank"}, "-np", "2")["command"]

    separate = planned(environ | {INDEPENDENT: "1"}, "-np", "2")
    assert "--node" not in separate["command"]
    assert separate["environ"][INDEPENDENT] == "0"


def test_run_with_hosts_is_refused_on_all_nodes_but_the_first():
    result = CliRunner(env=NODE).invoke(app, ["run", "--dry-run", "-H", "localhost:2", "train.py"])
    assert result.exit_code == 2
    assert INDEPENDENT in result.output
    for environ in (generic(LOOPBACK_HOSTS, 0, 23456), NODE | {INDEPENDENT: "1"}):
        assert planned(environ, "-H", "localhost:2")["processes"] == 2


@pytest.mark.parametrize(("given", "missing"), [("RANK", "MASTER_ADDR"), ("NODE_RANK", "RANK")])
def test_run_refuses_an_incomplete_job(given, missing):
    runner = CliRunner(env={given: "1", "WORLD_SIZE": "2"})
    result = runner.invoke(app, ["run", "--dry-run", "-np", "2", "train.py"])
    assert result.exit_code == 2
    assert missing in result.output


@pytest.mark.parametrize(
    ("environ", "launcher", "options", "facts"),
    [
        (NODE, "mpirun", {}, {"launcher": "mpirun"}),
        (NODE, "auto", {"min_processes": 1}, {"min_np": 1}),
        (MPIRUN, "auto", {}, {"np": 2}),
    ],
)
def test_what_cannot_make_one_job_is_refused(environ, launcher, options, facts):
    with refused(InvalidArgumentError, **facts):
        as_node(Job(2, (), ("train.py",), **options), launcher, read_node(environ))


@pytest.mark.parametrize("platform", [*PLATFORMS, srun_pmix])
def test_the_jobs_of_check_selftest_and_verify_stay_on_their_node(platform):
    with mock.patch.dict(os.environ, platform(LOOPBACK_HOSTS, 1, 23456)):
        _, variables = job_command(Job(1, (), ("train.py",)), "none")
        assert read_launch(inherited_environ("none") | variables) is None

        _, variables = job_command(Job(2, (), ("train.py",)), "tensorflow")
        environ = inherited_environ("tensorflow") | variables | tfjob(LOOPBACK_HOSTS, 0, 2222)
        assert read_launch(environ).rank == 0


def test_a_node_names_the_switch_before_it_waits():
    result = CliRunner(env=NODE).invoke(app, ["run", "--dry-run", "-np", "2", "train.py"])
    assert f"{INDEPENDENT}=1" in result.output


@pytest.mark.parametrize("platform", PLATFORMS)
@pytest.mark.parametrize("option", ["--launcher=mpirun", "--launcher=horovodrun", "--min-np=1"])
def test_no_node_runs_what_cannot_make_one_job(platform, option):
    for environ in (platform(LOOPBACK_HOSTS, rank, 23456) for rank in range(2)):
        argv = ["run", "--dry-run", "-np", "2", option, "train.py"]
        assert CliRunner(env=environ).invoke(app, argv).exit_code == 2


def test_world_size_may_count_the_processes_of_the_command():
    assert planned({"WORLD_SIZE": "2"}, "-np", "2") == planned({}, "-np", "2")


def run_alone(environ, *options):
    """Runs the command on one node; returns its result, and the mock that starts the job."""
    environ = environ | {START_TIMEOUT: "0.05", MASTER_PORT: str(free_ports(1)[0])}
    start = mock.Mock(return_value=0)
    with (
        mock.patch("tfdist.cli.run.follow", start),
        mock.patch("os.execvpe", lambda program, *arguments: start(*arguments)),
    ):
        return CliRunner(env=environ).invoke(app, ["run", *options, "-c", "pass"]), start


@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize(
    ("platform", "options"),
    [
        *((platform, ("-np", "2")) for platform in PLATFORMS),
        (generic, ()),
        (generic, ("--launcher", "none")),
    ],
)
def test_a_node_whose_peers_are_late_fails(platform, options, rank):
    result, start = run_alone(platform(LOOPBACK_HOSTS, rank, 23456), *options)
    assert result.exit_code == 1
    assert "LaunchError" in result.output
    start.assert_not_called()
