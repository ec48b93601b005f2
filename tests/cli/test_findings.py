import importlib.metadata
import re
import resource

import pytest

from tests.support.cli.findings import answer, CURRENT, facts, link
from tfdist.cli.facts import read_locked_bytes, read_packages, Trial
from tfdist.cli.findings import find

ADDONS = CURRENT | {
    "tensorflow": "2.15.1",
    "keras": "2.15.0",
    "numpy": "1.26.4",
    "tensorflow-addons": "0.23.0",
}


def without(package):
    return {name: version for name, version in CURRENT.items() if name != package}


def listed(collected, level):
    return [
        f"{finding.what} {finding.remedy}" for finding in find(collected) if finding.level == level
    ]


@pytest.mark.parametrize("packages", [CURRENT, ADDONS])
def test_a_healthy_machine_has_only_notes(packages):
    assert {finding.level for finding in find(facts(packages=packages))} == {"note"}


def test_tf_keras_must_have_the_minor_version_of_tensorflow():
    assert not listed(facts(packages=CURRENT | {"tf_keras": "2.21.0"}), "warning")
    (warning,) = listed(facts(packages=CURRENT | {"tf_keras": "2.22.0"}), "warning")
    assert warning.endswith("pip install --no-deps 'tf_keras==2.21.*'")


@pytest.mark.parametrize(
    "builds", [["tensorflow"], ["tensorflow-cpu"], ["tensorflow", "tensorflow-cpu"]]
)
def test_two_builds_of_tensorflow_are_reported(builds, monkeypatch):
    installed = without("tensorflow") | dict.fromkeys(builds, "2.22.1")

    def version(name):
        if name not in installed:
            raise importlib.metadata.PackageNotFoundError(name)
        return installed[name]

    monkeypatch.setattr(importlib.metadata, "version", version)
    warnings = listed(facts(packages=read_packages()), "warning")
    assert [warning.partition("&& ")[2] for warning in warnings] == [
        "pip install tensorflow==2.22.1"
    ] * (len(builds) - 1)


def trials(mpirun=None, horovodrun=None):
    both = (("mpirun", mpirun), ("horovodrun", horovodrun))
    return {"trials": tuple(Trial(name, 1.0, outcome) for name, outcome in both if outcome)}


MPI = answer("Open MPI v5.0.11")
TWO_HOSTS = {"hosts": ("a", "b")}


@pytest.mark.parametrize(
    ("changes", "level", "expected"),
    [
        (
            {"packages": ADDONS | {"keras": "3.15.1"}},
            "failure",
            "TensorFlow 2.15 does not work with Keras 3.*keras==2.15.0",
        ),
        ({"packages": CURRENT | {"keras": "3.7.0"}}, "failure", "Keras 3.7.0.*keras>=3.8"),
        ({"packages": ADDONS | {"numpy": "2.1.0"}}, "failure", "NumPy 1.*numpy<2"),
        (
            {"packages": CURRENT | {"tensorflow-addons": "0.23.0"}},
            "failure",
            "after 2.15.*pip uninstall tensorflow-addons",
        ),
        (
            {"packages": CURRENT | {"tensorflow": "2.17.0"}},
            "warning",
            "not tested with tensorflow 2.17.0 and keras 3.15.1.*pip install "
            "'tensorflow==2.22.*' 'keras==3.16.*'",
        ),
        (
            {"packages": without("horovod"), **trials(MPI)},
            "note",
            "horovod is not installed.*horovod_wheel.sh",
        ),
        (
            {"packages": without("mpi4py"), **trials(None, answer("Gloo"))},
            "note",
            "mpi4py is not installed.*mpi4py>=4.1",
        ),
        (
            {"packages": {"tensorflow": "2.21.0", "keras": "3.15.1"}, "trials": ()},
            "warning",
            "mpi4py is not installed",
        ),
        ({"trials": ()}, "failure", "horovod is installed, but its launcher horovodrun is not"),
        (
            {"trials": (Trial("mpirun", error="Error: boom"),)},
            "failure",
            "could not all-reduce here: Error: boom.*-np 2 -m",
        ),
        (
            {"trials": (Trial("mpirun", error="x"),), **TWO_HOSTS},
            "warning",
            "could not all-reduce on a, b: x.*-H a,b -m tfdist.cli.probe",
        ),
        (
            trials(answer("Open MPI v5.0.11", right=False)),
            "failure",
            "mpirun gives a wrong result.*mpi4py",
        ),
        (
            {"devices": ("GPU:0",)},
            "warning",
            "without NCCL.*export HOROVOD_GPU_OPERATIONS=NCCL; pip install",
        ),
        ({"expects_gpus": True, "devices": ("CPU:0",)}, "failure", "driver reports GPUs.*gpu"),
        ({"name_resolves": False}, "failure", "address, which Gloo.*/etc/hosts"),
        ({"has_rdma": True, "locked_bytes": 2**16}, "warning", "64 KiB.*--ulimit memlock=-1"),
        ({"shared_bytes": 64 * 2**20}, "warning", "/dev/shm has 64 MiB.*--shm-size"),
        (
            {"programs": {"ssh": None}, **TWO_HOSTS},
            "failure",
            "ssh is not installed.*openssh-client",
        ),
        (TWO_HOSTS, "warning", "2 hosts have 1 names.*hostnamectl"),
        (
            {**TWO_HOSTS, **trials(answer("Gloo", {"a": [link(1500)], "b": [link(9000)]}))},
            "failure",
            "eth0 differ in MTU .1500, 9000.*mtu 1500",
        ),
        (
            {
                **TWO_HOSTS,
                **trials(answer("Gloo", {"a": [link()], "b": [link()]}, bytes_per_s=1e8)),
            },
            "note",
            'is 800 Mbit/s.*compression="bf16"',
        ),
        ({}, "note", "DistributedOptimizer does not all-reduce"),
        ({}, "note", "Gloo.*16-bit floats slowly.*--launcher mpirun"),
    ],
)
def test_each_problem_has_its_remedy(changes, level, expected):
    lines = listed(facts(**changes), level)
    assert any(re.search(expected, line) for line in lines), lines


@pytest.mark.parametrize(
    ("changes", "unexpected"),
    [
        ({"packages": ADDONS}, "DistributedOptimizer"),
        (trials(MPI), "Gloo"),
        ({"devices": ("GPU:0",), **trials(MPI, answer("NCCL"))}, "NCCL"),
        (
            {**TWO_HOSTS, **trials(answer("Gloo", {"a": [link()], "b": [link(9000, "wlan0")]}))},
            "MTU",
        ),
        (trials(answer("Gloo", bytes_per_s=1e6)), "Mbit/s"),
    ],
)
def test_no_false_findings(changes, unexpected):
    assert not [finding for finding in find(facts(**changes)) if unexpected in finding.what]


def test_the_worst_comes_first():
    findings = find(
        facts(packages=without("horovod"), shared_bytes=0, name_resolves=False, **trials(MPI))
    )
    assert [finding.level for finding in findings] == ["failure", "warning", "note"]


@pytest.mark.parametrize(
    ("limit", "has_rdma", "warns"),
    [
        (0, True, True),
        (0, False, False),
        (2**36, True, False),
        (resource.RLIM_INFINITY, True, False),
    ],
)
def test_only_a_low_limit_on_locked_memory_with_rdma_warns(limit, has_rdma, warns, monkeypatch):
    limits = {resource.RLIMIT_MEMLOCK: (limit, resource.RLIM_INFINITY)}
    monkeypatch.setattr(resource, "getrlimit", limits.get)
    machine = facts(locked_bytes=read_locked_bytes(), has_rdma=has_rdma)
    assert bool(listed(machine, "warning")) == warns


@pytest.mark.parametrize(
    ("launcher", "hosts", "level"),
    [
        ("mpirun", ("a", "b"), "warning"),
        ("horovodrun", ("a", "b"), "warning"),
        ("tensorflow", ("a", "b"), "failure"),
        ("mpirun", ("localhost:2",), "failure"),
    ],
)
def test_between_hosts_only_the_default_launcher_must_work(launcher, hosts, level):
    findings = find(facts(hosts=hosts, trials=(Trial(launcher, error="No route."),)))
    assert [finding.level for finding in findings if "No route." in finding.what] == [level]
