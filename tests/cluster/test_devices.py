"""No GPU is here, so TensorFlow's lists of them are replaced."""

import subprocess
import sys
import types

import numpy as np
import pytest
import tensorflow as tf

from tests.errors import refused
from tests.forked import forked
from tfdist.cluster.devices import default_devices, find_devices, known_devices, share_gpus, short_name
from tfdist.comm.backends.backend import Backend
from tfdist.comm.backends.communicator import Communicator
from tfdist.errors import InvalidArgumentError
from tfdist.strategy.checks import check_same_device_type
from tfdist.strategy.devices import find_own_devices


@pytest.fixture
def machine(monkeypatch):
    """A machine of 4 GPUs; what was set is in `visible` and `grows`."""
    here = types.SimpleNamespace(gpus=[f"/physical_device:GPU:{index}" for index in range(4)], visible=None, grows=[])

    def logical(kind=None):
        count = len(here.gpus if here.visible is None else here.visible)
        names = ["/device:CPU:0", *(f"/device:GPU:{index}" for index in range(count))]
        return [types.SimpleNamespace(name=name) for name in names]

    monkeypatch.setattr(tf.config, "list_physical_devices", lambda kind: here.gpus if kind == "GPU" else ["CPU"])
    monkeypatch.setattr(tf.config, "list_logical_devices", logical)
    monkeypatch.setattr(tf.config, "set_visible_devices", lambda gpus, kind: setattr(here, "visible", gpus))
    monkeypatch.setattr(tf.config.experimental, "set_memory_growth", lambda gpu, on: here.grows.append((gpu, on)))
    return here


@pytest.mark.parametrize(
    ("local_rank", "local_size", "mine"),
    [(0, 1, [0, 1, 2, 3]), (0, 2, [0, 1]), (1, 2, [2, 3]), (3, 4, [3])],
)
def test_a_process_takes_its_share_of_the_gpus(machine, local_rank, local_size, mine):
    share_gpus(local_rank, local_size)
    assert default_devices() == [f"GPU:{index}" for index in range(len(mine))]
    assert machine.visible == [f"/physical_device:GPU:{index}" for index in mine]
    assert machine.grows == [(gpu, True) for gpu in machine.visible]


def test_more_processes_than_gpus(machine):
    with refused(InvalidArgumentError, processes=5, GPUs=4):
        share_gpus(0, 5)


def test_without_gpus_all_cpus(machine):
    machine.gpus = []
    share_gpus(1, 2)
    assert default_devices() == ["CPU:0"]
    assert machine.visible is None


def test_names(machine):
    assert known_devices() == ["CPU:0", "GPU:0", "GPU:1", "GPU:2", "GPU:3"]
    assert known_devices("GPU") == ["GPU:0", "GPU:1", "GPU:2", "GPU:3"]
    assert find_devices(["/gpu:1", "/job:localhost/replica:0/task:0/device:GPU:0"]) == ["GPU:1", "GPU:0"]
    assert short_name("GPU:7") == "GPU:7"


@pytest.mark.parametrize("names", [[], ["GPU:4"], ["GPU:0", "gpu:0"]])
def test_wrong_names(machine, names):
    with refused(InvalidArgumentError, devices=names) as caught:
        find_devices(names)
    assert "'GPU:3'" in str(caught.value)


@pytest.mark.parametrize(("visible", "count"), [([7, 7], 2), ([7, 8], 4)], ids=["shared", "separate"])
def test_gpus_that_each_process_has_for_itself_are_not_shared_again(machine, visible, count):
    """As under Ray, by CUDA_VISIBLE_DEVICES."""
    control = types.SimpleNamespace(rank=0, all_gather_array=lambda array: np.array(visible))
    assert len(find_own_devices(Communicator(control, Backend), ("a", "a"), None, connects=False)) == count


def test_a_rank_without_gpus_is_named():
    check_same_device_type([1, 1])
    with pytest.raises(ValueError, match=r"GPU.*Received: \D*1\D*$"):
        check_same_device_type([1, 0, 1])


@pytest.mark.parametrize("backend", ["horovod", "mpi"])
def test_gpus_are_shared_before_tensorflow_is_initialized(backend):
    """After that it refuses; Horovod's messages are operations of TensorFlow."""
    script = f"""if True:
        import tfdist
        from tensorflow.python.eager import context
        from tfdist.strategy import devices as own_devices
        own_devices.share_gpus = lambda *place: print(place, context.context()._context_handle is None)
        print(tfdist.HierarchicalStrategy(communicator={backend!r}).devices)
    """
    done = subprocess.run([sys.executable, "-c", forked(script)], capture_output=True, text=True, timeout=300, check=False)
    assert done.stdout.splitlines() == ["(0, 1) True", "['CPU:0']"], done.stderr
