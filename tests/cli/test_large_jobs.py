"""The environment that the built-in launcher gives to the ranks of simulated large jobs."""

import base64
import json
import os
import random
import subprocess
import zlib
from unittest import mock

import pytest

from tests.support.errors import refused
from tfdist.cli import workers
from tfdist.cli.node import _launcher_variables, node_rank_environ
from tfdist.cli.start import Job
from tfdist.cluster.launch import claim_rank, is_inherited, RANK_CLAIM, read_launch
from tfdist.cluster.slurm import PORTS
from tfdist.cluster.tf_config import read_tf_config, write_tf_config
from tfdist.errors import InvalidArgumentError, LaunchError


def addresses_of(size):
    ports = random.Random(0).sample(PORTS, len(PORTS))
    names = (f"gpu-{rank // 8:05d}.".ljust(46, "x") + ".invalid" for rank in range(size))
    return tuple(f"{name}:{ports[rank % len(ports)]}" for rank, name in enumerate(names))


def plain(addresses, index):
    return {"cluster": {"worker": list(addresses)}, "task": {"type": "worker", "index": index}}


def environ_of(addresses, index):
    return workers.worker_environ(addresses, index, is_joining=False)


@pytest.mark.parametrize("size", [2, 2046])
def test_a_job_that_fits_gets_plain_json(size):
    addresses = addresses_of(size)
    assert environ_of(addresses, 1) == {"TF_CONFIG": json.dumps(plain(addresses, 1))}


@pytest.mark.parametrize("size", [2047, 2048, 2079])
def test_a_slightly_larger_job_gets_the_same_values(size):
    addresses = addresses_of(size)
    assert json.loads(environ_of(addresses, 1)["TF_CONFIG"]) == plain(addresses, 1)


@pytest.mark.parametrize("size", [2046, 2047, 2048, 2079, 2080, 20_000])
def test_the_last_rank_and_its_children_start_and_know_all_addresses(size):
    addresses = addresses_of(size)
    environ = environ_of(addresses, size - 1)
    launch = read_launch(environ)
    assert (launch.rank, launch.addresses) == (size - 1, addresses)
    with mock.patch.dict(os.environ, environ):
        claim_rank(launch)
        subprocess.run(["true"], check=True)
        assert is_inherited(launch, {RANK_CLAIM: f"0 {os.environ[RANK_CLAIM].split()[1]}"})


def test_the_longest_plain_form_is_the_longest_that_linux_takes():
    spare = 131_061 - len(json.dumps(plain([""], 0)))
    longest = write_tf_config(["x" * spare], 0)
    assert len(longest) == 131_061
    subprocess.run(["/bin/true"], env={"TF_CONFIG": longest}, check=True)
    assert len(write_tf_config(["x" * (spare + 1)], 0)) < len(longest)


def test_the_ranks_of_a_node_get_a_compressed_cluster():
    addresses = addresses_of(4096)
    first = _launcher_variables(mock.Mock(addresses=addresses, first_rank=4088, key=""))
    environ = node_rank_environ(first, 7, 8)
    assert (environ["RANK"], environ["WORLD_SIZE"]) == ("4095", "4096")
    assert read_tf_config(environ["TF_CONFIG"])[:2] == (addresses, 4095)
    config = json.loads(environ["TF_CONFIG"])
    assert config["task"]["index"] == 4095
    with pytest.raises(TypeError):
        len(config["cluster"]["worker"])


def test_addresses_that_do_not_fit_are_refused():
    with refused(LaunchError, ranks=50_000, characters=..., compressed=...):
        environ_of(addresses_of(50_000), 0)


def test_more_ranks_than_ports_are_refused(monkeypatch):
    monkeypatch.setattr(workers, "free_ports", lambda count: [0] * 12_000)
    hosts = tuple(f"host{index}.invalid:1000" for index in range(13))
    with refused(LaunchError, np=13_000, free_ports=12_000):
        workers.Workers(Job(0, hosts, ("train.py",)))


def test_a_worker_that_does_not_fit_leaves_the_job_running(monkeypatch, capsys):
    launcher = workers.Workers(Job(1, (), ("train.py",), min_processes=1, max_processes=2))
    monkeypatch.setattr(workers, "write_tf_config", mock.Mock(side_effect=LaunchError("Long.")))
    launcher._add_worker()
    assert "No more workers can join. Long." in capsys.readouterr().err
    assert not launcher._is_joinable()


@pytest.mark.parametrize(
    "data",
    [b"junk", zlib.compress(b'{"worker": ["a:1", "b:1"]}')[:12], zlib.compress(b" " * 2**23)],
    ids=["damaged", "cut", "too long"],
)
def test_a_bad_compressed_cluster_is_refused(data):
    config = plain([], 0) | {"cluster": f"tfdist-zlib:{base64.b64encode(data).decode()}"}
    with pytest.raises(InvalidArgumentError):
        read_tf_config(json.dumps(config))
