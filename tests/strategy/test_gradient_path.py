"""Which library carries gradients, for each backend and kind of device."""

import types

import pytest

from tests.support.errors import refused
from tfdist.cluster.launch import COLLECTIVES
from tfdist.cluster.topology import Topology
from tfdist.errors import InvalidArgumentError
from tfdist.strategy.collectives import describe_path
from tfdist.strategy.devices import Devices
from tfdist.strategy.gradient_path import choose_path, GradientPath, Library


def backend(name="mpi", **changes):
    return types.SimpleNamespace(
        **{
            "name": name,
            "is_elastic": False,
            "is_alone": False,
            "has_gpu_kernels": False,
            **changes,
        }
    )


@pytest.mark.parametrize(
    ("given", "can_connect", "library", "is_local", "word"),
    [
        (backend("local", is_alone=True), False, Library.TENSORFLOW, True, "(NCCL)"),
        (backend("mpi"), True, Library.TENSORFLOW, True, "(NCCL)"),
        (backend("tcp"), True, Library.TENSORFLOW, True, "(NCCL)"),
        (backend("horovod", has_gpu_kernels=True), False, Library.HOROVOD, True, "(NCCL)"),
        (
            backend("horovod", has_gpu_kernels=True, is_elastic=True),
            False,
            Library.HOROVOD,
            False,
            "(NCCL)",
        ),
        (backend("horovod"), False, Library.HOST, True, "HOROVOD_GPU_OPERATIONS"),
        (backend("tcp", is_elastic=True), True, Library.HOST, False, "elastic"),
        (backend("mpi"), False, Library.HOST, True, "before any tensor"),
    ],
)
def test_on_gpus(given, can_connect, library, is_local, word):
    path = choose_path(given, {}, on_gpus=True, can_connect=can_connect)
    assert (path.between_ranks, path.has_local_collectives) == (library, is_local)
    gpus = ["GPU:0", "GPU:1"]
    topology = Topology(("a",), (2,)) if given.is_alone else Topology(("a", "b"), (2, 2))
    is_slow, line = describe_path(Devices(gpus, gpus, topology, path), given.name, "auto", [])
    assert (is_slow, word in line) == (library is Library.HOST, True)


def test_the_switch():
    def library(wanted, on_gpus):
        return choose_path(
            backend(), {COLLECTIVES: wanted}, on_gpus=on_gpus, can_connect=True
        ).between_ranks

    assert (library("", False), library("device", False), library("host", True)) == (
        Library.HOST,
        Library.TENSORFLOW,
        Library.HOST,
    )
    with refused(InvalidArgumentError, TFDIST_COLLECTIVES="nccl"):
        library("nccl", True)


def test_devices_that_nccl_refuses_use_no_collective():
    path = choose_path(backend(), {}, on_gpus=True, can_connect=True, fallback_reason="shared")
    assert path == GradientPath(Library.HOST, reason="shared")
