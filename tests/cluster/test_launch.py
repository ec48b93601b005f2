import json
from unittest import mock

import pytest

from tests.support.errors import refused
from tfdist.cluster.launch import read_launch
from tfdist.comm.backends.communicator import create_communicator
from tfdist.errors import InvalidArgumentError, LaunchError

HOROVOD = {"HOROVOD_RANK": "1", "HOROVOD_SIZE": "2"}
OPEN_MPI = {
    "OMPI_COMM_WORLD_RANK": "0",
    "OMPI_COMM_WORLD_SIZE": "4",
    "PMIX_RANK": "0",
    "PMIX_NAMESPACE": "x",
}
SLURM = {
    "SLURM_PROCID": "1",
    "SLURM_NTASKS": "2",
    "SLURM_STEP_ID": "0",
    "SLURM_STEP_NUM_TASKS": "2",
    "SLURM_NODEID": "1",
}
SLURM |= {"SLURM_STEP_NODELIST": "n[1-2]", "SLURM_STEP_TASKS_PER_NODE": "1(x2)"}
TORCHRUN = {"RANK": "1", "WORLD_SIZE": "2", "LOCAL_RANK": "1", "MASTER_ADDR": "localhost"}


def tf_config(kind, index, **cluster):
    return {"TF_CONFIG": json.dumps({"cluster": cluster, "task": {"type": kind, "index": index}})}


TWO = {"worker": ["a:1", "b:1"]}


@pytest.mark.parametrize(
    ("environ", "launcher", "rank", "size", "backend"),
    [
        (HOROVOD, "horovodrun", 1, 2, "horovod"),
        (OPEN_MPI, "Open MPI's mpirun", 0, 4, "mpi"),
        ({**OPEN_MPI, **SLURM}, "Open MPI's mpirun", 0, 4, "mpi"),
        ({**SLURM, "PMIX_RANK": "1", "PMIX_NAMESPACE": "x"}, "srun --mpi=pmix", 1, 2, "mpi"),
        (SLURM, "srun", 1, 2, "tcp"),
        ({**SLURM, "PMI_RANK": "1", "PMI_SIZE": "2"}, "srun", 1, 2, "tcp"),
        ({"PMI_RANK": "1", "PMI_SIZE": "2"}, "a PMI process manager", 1, 2, "mpi"),
        ({"MV2_COMM_WORLD_RANK": "1", "MV2_COMM_WORLD_SIZE": "2"}, "MVAPICH", 1, 2, "mpi"),
        ({**SLURM, "PMI_RANK": "3", "PMI_SIZE": "4"}, "a PMI process manager", 3, 4, "mpi"),
        ({**SLURM, **TORCHRUN, "WORLD_SIZE": "4"}, "torchrun", 1, 4, "tcp"),
        (
            tf_config("worker", 10, chief=None, worker={"10": "a:1", "2": "b:1"}),
            "TF_CONFIG",
            1,
            2,
            "tcp",
        ),
        (TORCHRUN, "torchrun", 1, 2, "tcp"),
        ({"JSM_NAMESPACE_RANK": "1", "JSM_NAMESPACE_SIZE": "2"}, "jsrun", 1, 2, None),
        ({"FLUX_TASK_RANK": "1", "FLUX_JOB_SIZE": "2"}, "flux run", 1, 2, None),
        (
            {"RANK": "1", "WORLD_SIZE": "2", "MASTER_ADDR": "a"},
            "a PyTorch-style launcher",
            1,
            2,
            "tcp",
        ),
        (tf_config("worker", 1, **TWO), "TF_CONFIG", 1, 2, "tcp"),
        (tf_config("chief", 0, chief=["c:1"], **TWO), "TF_CONFIG", 0, 3, "tcp"),
        (tf_config("worker", 0, chief=["c:1"], **TWO), "TF_CONFIG", 1, 3, "tcp"),
        (tf_config("worker", 1, master=["c:1"], **TWO), "TF_CONFIG", 2, 3, "tcp"),
        (
            {**tf_config("worker", 1, **TWO), "PMI_RANK": "0", "PMI_SIZE": "1"},
            "TF_CONFIG",
            1,
            2,
            "tcp",
        ),
        # As a script of srun's may set it.
        ({**tf_config("worker", 0, **TWO), **SLURM}, "TF_CONFIG", 0, 2, "tcp"),
        ({**tf_config("worker", 0, **TWO), **HOROVOD}, "horovodrun", 1, 2, "horovod"),
    ],
)
def test_launchers(environ, launcher, rank, size, backend):
    with mock.patch("importlib.util.find_spec"):  # mpi4py is installed
        launch = read_launch(environ)
    assert (launch.launcher, launch.rank, launch.size, launch.backend) == (
        launcher,
        rank,
        size,
        backend,
    )


@pytest.mark.parametrize(
    "environ",
    [
        {},
        {"SLURM_NTASKS": "2"},
        {"HOROVOD_RANK": "0"},
        {"TF_CONFIG": "{}"},
        tf_config("evaluator", 0, **TWO),
    ],
)
def test_no_launch(environ):
    assert read_launch(environ) is None  # SLURM_NTASKS alone is an allocation, not a launch
    assert create_communicator("auto", environ).backend.name == "local"


@pytest.mark.parametrize(
    ("environ", "facts"),
    [
        ({"HOROVOD_RANK": "2", "HOROVOD_SIZE": "2"}, {"HOROVOD_RANK": 2, "HOROVOD_SIZE": 2}),
        ({"HOROVOD_RANK": "x", "HOROVOD_SIZE": "2"}, {"HOROVOD_RANK": "x"}),
        ({"TF_CONFIG": "worker"}, {"source": "TF_CONFIG", "text": "worker"}),
        ({"TF_CONFIG": "[1]"}, {"TF_CONFIG": "[1]"}),
        ({"TF_CONFIG": json.dumps({"cluster": TWO})}, {"task": {}}),
        (tf_config("worker", 1), tf_config("worker", 1)),
        ({"TF_CONFIG": json.dumps({"Cluster": TWO})}, {"TF_CONFIG": json.dumps({"Cluster": TWO})}),
        (tf_config("chief", 0, chief=["c:1"], workers=["a:1"]), {"jobs": ["workers"]}),
        (tf_config("worker", 2, **TWO), {"task": {"type": "worker", "index": 2}}),
        (tf_config("worker", 0, worker=["a:1", "a:1"]), {"cluster": {"worker": ["a:1", "a:1"]}}),
        (tf_config("worker", 0, worker=["a:1", "b"]), {"addresses": ["b"]}),
        (tf_config("worker", 0, ps=["c:1"], **TWO), {"ps": ["c:1"]}),
    ],
)
def test_wrong_values(environ, facts):
    with refused(InvalidArgumentError, **facts):
        read_launch(environ)


def test_a_launch_that_no_backend_supports_is_never_taken_for_one_process():
    with pytest.raises(
        LaunchError, match=r"(?s)FLUX_TASK_RANK=1.*tfdist run.*horovodrun.*communicator='local'"
    ):
        create_communicator("auto", {"FLUX_TASK_RANK": "1", "FLUX_JOB_SIZE": "2"})


def test_a_backend_that_is_not_installed(monkeypatch):
    monkeypatch.setitem(__import__("sys").modules, "horovod", None)
    with pytest.raises(
        LaunchError, match=r"(?s)HOROVOD_RANK=1.*horovod_wheel.sh.*communicator='horovod'"
    ):
        create_communicator("auto", HOROVOD)


def test_alone_on_purpose():
    assert create_communicator("local", SLURM).backend.size == 1


def test_an_unknown_name():
    with refused(InvalidArgumentError, communicator="nccl"):
        create_communicator("nccl")


def test_an_empty_tf_config_does_not_hide_another_launcher():
    environ = {"TF_CONFIG": "{}", "RANK": "1", "WORLD_SIZE": "2"}
    with pytest.raises(LaunchError, match="MASTER_ADDR"):
        create_communicator("auto", environ, is_elastic=True)


def test_srun_with_pmix_uses_tcp_without_mpi4py():
    with mock.patch("importlib.util.find_spec", return_value=None):
        assert read_launch({**SLURM, "PMIX_RANK": "1", "PMIX_NAMESPACE": "x"}) == read_launch(SLURM)
