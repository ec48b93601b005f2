"""Reading the variables of platforms, alone and together with those of launchers."""

import json
import math
import os

import pytest

from tests.support.cluster import platform_variables as variables
from tests.support.cluster.platform_variables import LOOPBACK_HOSTS, PLATFORMS, WITH_MASTER
from tests.support.errors import refused
from tfdist.cluster import platforms
from tfdist.cluster.launch import MIN_RANKS, read_launch, START_TIMEOUT, start_timeout_s
from tfdist.cluster.platforms import INDEPENDENT
from tfdist.comm.backends.communicator import create_communicator
from tfdist.errors import InvalidArgumentError, LaunchError

TORCHRUN = {
    "RANK": "3",
    "WORLD_SIZE": "4",
    "LOCAL_RANK": "1",
    "LOCAL_WORLD_SIZE": "2",
    "MASTER_ADDR": "127.0.0.3",
    "MASTER_PORT": "29500",
    "TORCHELASTIC_RUN_ID": "none",
    "TORCHELASTIC_USE_AGENT_STORE": "True",
}


def second_node(platform):
    return platform(LOOPBACK_HOSTS, 1, 23456)


def rank_and_size(environ):
    launch = read_launch(environ)
    return launch.rank, launch.size


@pytest.mark.parametrize("platform", WITH_MASTER)
def test_nodes_get_their_ranks_and_the_same_master(platform):
    first = read_launch(platform(LOOPBACK_HOSTS, 0, 23456))
    second = read_launch(second_node(platform))
    assert (first.rank, first.size, second.rank, second.size) == (0, 2, 1, 2)
    assert first.master == second.master
    assert first.master.startswith("127.0.0.1:")
    assert read_launch(platform(LOOPBACK_HOSTS[:1], 0, 23456)) is None


@pytest.mark.parametrize("platform", WITH_MASTER)
def test_launchers_take_precedence_over_a_platform(platform):
    node = second_node(platform)
    three_hosts = [*LOOPBACK_HOSTS, "127.0.0.3"]
    for launcher in (
        {"OMPI_COMM_WORLD_RANK": "2", "OMPI_COMM_WORLD_SIZE": "3"},
        {"HOROVOD_RANK": "2", "HOROVOD_SIZE": "3"},
        variables.tfjob(three_hosts, 2, 2222),
    ):
        assert rank_and_size(node | launcher) == (2, 3)
    assert read_launch(node | {"TF_CONFIG": '{"task": {"type": "evaluator"}}'}) is None

    # None of these says that the other nodes should be left out.
    for shell in (variables.srun(LOOPBACK_HOSTS[:1], 0, 2222), {"TF_CONFIG": "{}"}):
        assert rank_and_size(node | shell) == (1, 2)


@pytest.mark.parametrize("platform", [*PLATFORMS, variables.srun_pmix])
def test_torchrun_takes_precedence_over_what_started_it(platform):
    assert rank_and_size(second_node(platform) | TORCHRUN) == (3, 4)


def test_the_master_avoids_the_port_of_torchruns_agent():
    assert read_launch(TORCHRUN).master == "127.0.0.3:22500"
    assert read_launch(TORCHRUN | {"LOCAL_WORLD_SIZE": "4"}).master == "127.0.0.1:22500"
    unshared = TORCHRUN | {"TORCHELASTIC_USE_AGENT_STORE": "False"}
    assert read_launch(unshared).master == "127.0.0.3:29500"


@pytest.mark.parametrize(
    ("platform", "name"),
    [
        (variables.sagemaker, "SM_CURRENT_HOST"),
        (variables.skypilot, "SKYPILOT_NODE_IPS"),
        (variables.skypilot, "SKYPILOT_NODE_RANK"),
        (variables.trainjob, "PET_NNODES"),
        (variables.trainjob, "PET_NODE_RANK"),
        (variables.trainjob, "PET_MASTER_ADDR"),
        (variables.generic, "RANK"),
        (variables.generic, "WORLD_SIZE"),
        (variables.generic, "MASTER_ADDR"),
    ],
)
def test_an_incomplete_job_is_an_error(platform, name):
    environ = second_node(platform)
    del environ[name]
    with refused(LaunchError, missing=[name]):
        create_communicator("auto", environ)
    assert create_communicator("local", environ).backend.size == 1
    assert read_launch(environ | {INDEPENDENT: "1"}) is None


@pytest.mark.parametrize(
    ("platform", "name", "value", "error"),
    [
        (variables.sagemaker, "SM_HOSTS", '"algo-1,algo-2"', InvalidArgumentError),
        (variables.sagemaker, "SM_CURRENT_HOST", "algo-9", InvalidArgumentError),
        (variables.skypilot, "SKYPILOT_NODE_RANK", "2", InvalidArgumentError),
        (variables.trainjob, "PET_NNODES", "1:4", LaunchError),
        (variables.generic, "MASTER_PORT", "70000", InvalidArgumentError),
        (variables.generic, "RANK", "second", InvalidArgumentError),
        (variables.generic, INDEPENDENT, "no", InvalidArgumentError),
    ],
)
def test_a_wrong_value_is_named(platform, name, value, error):
    with refused(error, **{name: ...}):
        read_launch(second_node(platform) | {name: value})


@pytest.mark.parametrize(
    "environ",
    [
        {"RANK": "8"},
        {"LOCAL_RANK": "0", "MASTER_ADDR": "localhost"},
        {"SKYPILOT_NUM_NODES": "2", "SKYPILOT_SETUP_NODE_RANK": "1"},
        TORCHRUN | {"RANK": "0", "WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1", "PET_NNODES": "1:4"},
    ],
)
def test_variables_that_describe_no_other_process(environ):
    assert read_launch(environ) is None


@pytest.mark.parametrize("platform", PLATFORMS)
def test_the_switch_for_independent_runs(platform):
    environ = second_node(platform) | {INDEPENDENT: "1"}
    for name in ("auto", "tcp"):
        assert create_communicator(name, environ).backend.name == "local"


def test_sagemaker_without_its_toolkit(tmp_path, monkeypatch):
    config = tmp_path / "resourceconfig.json"
    config.write_text(json.dumps({"current_host": "algo-2", "hosts": ["algo-2", "algo-1"]}))
    monkeypatch.setattr(platforms, "_SAGEMAKER_CONFIG", config)
    assert rank_and_size({"TRAINING_JOB_NAME": "train"}) == (1, 2)


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        ({"SM_NETWORK_INTERFACE_NAME": "lo"}, "=lo"),
        ({"TRAINING_JOB_NAME": "train"}, "=lo"),
        ({"SM_NETWORK_INTERFACE_NAME": "lo", "NCCL_SOCKET_IFNAME": "^docker"}, None),
        ({"SM_NETWORK_INTERFACE_NAME": "absent0"}, None),
        ({}, None),
    ],
)
def test_nccl_defaults_to_the_interface_of_sagemaker(environ, expected, tmp_path, monkeypatch):
    config = tmp_path / "resourceconfig.json"
    config.write_text(
        json.dumps({"current_host": "a", "hosts": ["a", "b"], "network_interface_name": "lo"})
    )
    monkeypatch.setattr(platforms, "_SAGEMAKER_CONFIG", config)
    assert platforms.nccl_defaults(environ).get("NCCL_SOCKET_IFNAME") == expected


def test_a_rank_on_sagemaker_sets_the_interface_of_nccl(monkeypatch):
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "")
    create_communicator("auto", {"SM_NETWORK_INTERFACE_NAME": "lo"})
    assert os.environ["NCCL_SOCKET_IFNAME"] == "=lo"


def test_the_start_timeout_allows_for_late_nodes():
    assert start_timeout_s({}) == 900
    assert start_timeout_s({MIN_RANKS: "2"}) == 30
    assert start_timeout_s({START_TIMEOUT: "0"}) == math.inf
    assert start_timeout_s({MIN_RANKS: "2"}, 1024) == 286
    assert start_timeout_s({}, 16, all_started=True) == 34
    assert start_timeout_s({START_TIMEOUT: "5"}, 1024, all_started=True) == 5
