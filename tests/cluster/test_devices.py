"""No GPU is here, so TensorFlow's lists of them are replaced."""

import logging
import subprocess
import sys
import types

import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.forked import forked
from tfdist.cluster import devices, driver
from tfdist.cluster.devices import (
    claim_gpus,
    default_devices,
    find_devices,
    gpu_identity,
    known_devices,
    share_gpus,
    short_name,
)
from tfdist.cluster.launch import LOCAL_SLOT
from tfdist.errors import InvalidArgumentError
from tfdist.strategy import devices as assignment
from tfdist.strategy.checks import check_same_device_type

GPUS = [tf.config.PhysicalDevice(f"/physical_device:GPU:{index}", "GPU") for index in range(4)]


@pytest.fixture
def machine(monkeypatch):
    """A machine of 4 GPUs, which refuses what TensorFlow refuses; `limits` has the logical devices
    of a GPU.
    """
    here = types.SimpleNamespace(gpus=GPUS, visible=GPUS, grows={}, limits={}, has_started=False)

    def logical(kind=None):
        count = sum(len(here.limits.get(gpu, [gpu])) for gpu in here.visible)
        return [
            types.SimpleNamespace(name=name)
            for name in ["/device:CPU:0", *(f"/device:GPU:{i}" for i in range(count))]
        ]

    def show(gpus, kind):
        assert not here.has_started
        here.visible = gpus

    def grow(gpu, on):
        assert not here.has_started
        assert gpu not in here.limits
        here.grows[gpu] = on

    monkeypatch.setattr(
        tf.config, "list_physical_devices", lambda kind: here.gpus if kind == "GPU" else ["CPU"]
    )
    monkeypatch.setattr(tf.config, "get_visible_devices", lambda kind: here.visible)
    monkeypatch.setattr(tf.config, "list_logical_devices", logical)
    monkeypatch.setattr(tf.config, "set_visible_devices", show)
    monkeypatch.setattr(tf.config, "get_logical_device_configuration", here.limits.get)
    monkeypatch.setattr(tf.config.experimental, "set_memory_growth", grow)
    monkeypatch.setattr(tf.config.experimental, "get_memory_growth", here.grows.get)
    monkeypatch.setattr(devices, "has_started", lambda: here.has_started)
    monkeypatch.setattr(assignment, "_claimed", {})
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    return here


@pytest.mark.parametrize(
    ("local_rank", "local_size", "mine"),
    [(0, 1, [0, 1, 2, 3]), (0, 2, [0, 1]), (1, 2, [2, 3]), (3, 4, [3])],
)
def test_a_process_takes_its_share_of_the_gpus(machine, local_rank, local_size, mine):
    share_gpus(local_rank, local_size)
    assert default_devices() == [f"GPU:{index}" for index in range(len(mine))]
    assert machine.visible == [GPUS[index] for index in mine]
    assert machine.grows == dict.fromkeys(machine.visible, True)


@pytest.mark.parametrize("visible", [[], GPUS[2:3]])
def test_what_the_user_has_hidden_stays_hidden(machine, visible):
    machine.visible = visible
    assert len(share_gpus(0, 1)) == len(visible)
    assert machine.visible == visible


def test_memory_limits_and_logical_gpus_stay(machine):
    machine.limits.update({gpu: ["1 GB", "1 GB"] for gpu in GPUS})
    assert share_gpus(1, 2) == range(4)
    assert (machine.visible, machine.grows) == (GPUS[2:], {})


def test_memory_growth_stays_off_if_the_user_has_said_so(machine):
    machine.grows.update(dict.fromkeys(GPUS, False))
    share_gpus(0, 1)
    assert not any(machine.grows.values())


def test_after_a_first_tensor_a_process_uses_its_share_and_changes_nothing(machine):
    machine.has_started = True
    assert share_gpus(1, 2) == range(2, 4)
    assert claim_gpus(["gpu:3"], hides_others=True) == ["GPU:3"]


def test_named_gpus_are_the_only_ones_that_a_process_among_others_sees(machine):
    assert claim_gpus(["GPU:3", "GPU:1"], hides_others=True) == ["GPU:1", "GPU:0"]
    assert (machine.visible, machine.grows) == ([GPUS[1], GPUS[3]], {GPUS[1]: True, GPUS[3]: True})


def test_named_gpus_keep_their_names_in_a_process_that_is_alone(machine):
    assert claim_gpus(["GPU:3"], hides_others=False) == ["GPU:3"]
    assert machine.grows == dict.fromkeys(GPUS, True)


def test_named_gpus_can_keep_their_names_on_a_shared_host(machine):
    assert assignment._claim(["GPU:3"], 1, 2, hide_other_gpus=False) == ["GPU:3"]
    assert machine.visible == GPUS


def test_a_second_strategy_gets_the_same_gpus(machine):
    assert [assignment._claim(None, 1, 2) for _ in range(2)] == [["GPU:0", "GPU:1"]] * 2
    assert machine.visible == GPUS[2:]


def test_more_processes_than_gpus(machine):
    with refused(InvalidArgumentError, processes=5, GPUs=4):
        share_gpus(0, 5)


def test_without_gpus_all_cpus(machine):
    machine.gpus = machine.visible = []
    share_gpus(1, 2)
    assert default_devices() == ["CPU:0"]


def test_names(machine):
    assert known_devices() == ["CPU:0", "GPU:0", "GPU:1", "GPU:2", "GPU:3"]
    assert known_devices("GPU") == ["GPU:0", "GPU:1", "GPU:2", "GPU:3"]
    assert find_devices(["/gpu:1", "/job:localhost/replica:0/task:0/device:GPU:0"]) == [
        "GPU:1",
        "GPU:0",
    ]
    assert short_name("GPU:7") == "GPU:7"


@pytest.mark.parametrize("names", [[], ["GPU:4"], ["GPU:0", "gpu:0"]])
def test_wrong_names(machine, names):
    with refused(InvalidArgumentError, devices=names) as caught:
        find_devices(names)
    assert "'GPU:3'" in str(caught.value)


def place_among(*identities, is_elastic=False):
    control = types.SimpleNamespace(rank=1, all_gather_array=lambda array: np.array(identities))
    return assignment.place_among_sharers(control, ("a", "a"), is_elastic=is_elastic)


def test_gpus_that_each_process_has_for_itself_are_not_shared_again(machine):
    assert (place_among(7, 7), place_among(7, 8)) == ((1, 2), (0, 1))


def test_tasks_in_cgroups_are_told_apart_although_each_has_gpu_0(machine, monkeypatch, tmp_path):
    """As under `srun --gpus-per-task=1`."""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    monkeypatch.setattr(driver, "_DEVICES", tmp_path)
    identities = set()
    for own in ("nvidia0", "nvidia1"):
        (tmp_path / own).touch()
        identities.add(gpu_identity())
        (tmp_path / own).unlink()
        (tmp_path / own).symlink_to("refused")
    assert len(identities) == 2


def test_a_worker_that_joins_takes_the_slot_that_its_launcher_names(machine, monkeypatch):
    monkeypatch.setenv(LOCAL_SLOT, "2/4")
    assert place_among(7, 7, is_elastic=True) == (2, 4)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0,1,2,3")
    monkeypatch.setenv(LOCAL_SLOT, "2/8")
    assert place_among(7, 7, is_elastic=True) == (2, 4)
    monkeypatch.setenv(LOCAL_SLOT, "4/4")
    with refused(InvalidArgumentError, slot="4/4"):
        place_among(7, 7, is_elastic=True)


@pytest.mark.parametrize(("hidden", "count"), [(None, 1), ("-1", 0)])
def test_a_driver_without_a_gpu_in_tensorflow_is_a_warning(
    monkeypatch, tmp_path, caplog, hidden, count
):
    (tmp_path / "nvidia0").touch()
    monkeypatch.setattr(driver, "_DEVICES", tmp_path)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", hidden or "0")
    tfdist.HierarchicalStrategy()
    assert (
        sum(
            record.levelno == logging.WARNING and "GPU" in record.getMessage()
            for record in caplog.records
        )
        == count
    )


def test_a_strategy_after_a_local_one_takes_only_its_share(machine):
    assert len(assignment._claim(None, 0, 1)) == 4
    machine.has_started = True
    assert assignment._claim(None, 1, 2) == ["GPU:2", "GPU:3"]


def test_what_nccl_refuses(machine):
    control = types.SimpleNamespace(
        rank=0, all_gather_array=lambda array: np.array([*array, -2, *array[1:]])
    )
    assert [
        assignment.names_same_gpu(control, ("a", "a"), names) for names in (None, ["GPU:0"])
    ] == [False, True]
    assert [
        bool(assignment._nccl_fallback_reason(names, is_shared=False))
        for names in (["GPU:0"], ["CPU:0", "GPU:0"])
    ] == [False, True]
    machine.limits[GPUS[0]] = ["1 GB", "1 GB"]
    assert assignment._nccl_fallback_reason(["GPU:0", "GPU:1"], is_shared=False)


def test_a_rank_without_gpus_is_named():
    check_same_device_type([1, 1])
    with pytest.raises(ValueError, match=r"GPU.*Received: \D*1\D*$"):
        check_same_device_type([1, 0, 1])


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["horovod", "mpi"])
def test_gpus_are_shared_before_tensorflow_is_initialized(backend):
    """After that it refuses; Horovod's messages are operations of TensorFlow."""
    script = f"""if True:
        import tfdist
        from tensorflow.python.eager import context
        from tfdist.strategy import devices as own_devices
        def claim(names, *arguments, **options):
            print(arguments, context.context()._context_handle is None)
            return []
        own_devices._claim = claim
        print(tfdist.HierarchicalStrategy(communicator={backend!r}).devices)
    """
    done = subprocess.run(
        [sys.executable, "-c", forked(script)],
        capture_output=True,
        text=True,
        timeout=300,
        check=False,
    )
    assert (done.stdout.splitlines()[0], done.stdout.splitlines()[-1]) == (
        "(0, 1) True",
        "['CPU:0']",
    ), done.stderr
