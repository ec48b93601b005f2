"""Training through the device backend equals one process, and on GPUs its gradients would stay there.

Each layout has one more logical CPU than replicas: the first stands for the host.
"""

import os
import sys
from unittest import mock

import keras
import pytest
import tensorflow as tf

from tests.audit.placement import Audit, LARGE
from tests.audit.programs import Program, PROGRAMS, run_and_audit
from tests.harness import Layout, on_ranks
from tfdist.comm.reducers import device
from tfdist.step import context

pytestmark = pytest.mark.skipif(keras.__version__ < "3", reason="the stored kernels are those of the current stack")
BETWEEN_RANKS = ("hierarchical", "fp16", "bf16", "int8", "powersgd", "sharding", "local sgd")


def audit_all():
    """What `make audit` runs on each rank."""
    is_alone, wanted = "TF_CONFIG" not in os.environ, os.environ["TFDIST_TEST_AUDIT"]
    for name in (name for name in PROGRAMS if not (is_alone and name in BETWEEN_RANKS) and (not wanted or name in wanted)):
        for is_custom in (False, True):
            audit = run_and_audit(name, is_custom=is_custom)
            if is_alone or '"index": 0' in os.environ["TF_CONFIG"]:
                step = "custom step" if is_custom else "Keras's step"
                counts = f"{len(audit.waits)} waits for the host, {len(audit.early_waits)} before the backward pass"
                sys.stdout.write(f"audit {name:16}{step:14}{counts}\n")
                if len(audit.waits) > (limit := PROGRAMS[name].waits[not is_alone]):
                    audit.faults.append(f"more than {limit} waits")
                audit.faults += [f"the backward pass waits for {wait}" for wait in audit.early_waits]
                sys.stdout.write("".join(f"audit     FAULT {fault}\n" for fault in dict.fromkeys(audit.faults)))
                if wanted:
                    sys.stdout.write("".join(f"audit     waits for {wait}\n" for wait in sorted(audit.waits)))


def assert_on_devices(name, waits, **options):
    audit = run_and_audit(name, **options)
    assert not audit.faults, (name, audit.faults)
    assert not audit.early_waits, (name, audit.early_waits)
    assert waits is None or len(audit.waits) == waits, (name, audit.waits)


@on_ranks(Layout(2, 3, "tensorflow"))
def test_two_processes_with_two_devices():
    assert_on_devices("plain", 1, is_custom=True)
    for name in ("xla", "int8", "sharding"):
        assert_on_devices(name, 1)
    assert_on_devices("embedding", 2)


@on_ranks(Layout(2, 2, "tensorflow"))
def test_features_wait_for_the_barrier_only():
    for name in ("powersgd", "dgc", "local sgd"):
        assert_on_devices(name, 1)


@on_ranks(Layout(2, 2, "mpi"), Layout(2, 2, "horovod"))
def test_one_device_a_process():
    assert_on_devices("plain", None, on_two_hosts=False)
    assert_on_devices("hierarchical", None, on_two_hosts=False)
    assert_on_devices("dgc", None, on_two_hosts=False)
    assert_on_devices("embedding", None, on_two_hosts=False)
    assert_on_devices("local sgd", None)


@on_ranks(Layout(2, 2, "tensorflow"))
def test_sharded_weights_stay_on_the_device():
    """Not one of `PROGRAMS`: its forward pass needs other ranks, so it must wait for the barrier."""
    sharded = Program(lambda: {"shard_weights": True, "fusion_bytes": 2**16}, PROGRAMS["lars"].optimizer)
    PROGRAMS.update({"weights": sharded, "table": sharded._replace(has_embedding=True, jit_compile=True)})
    for name in ("weights", "table"):
        assert not (faults := run_and_audit(name).faults), (name, faults)


@on_ranks(Layout(1, 3))
def test_one_process_and_the_audit_itself():
    assert_on_devices("mixed precision", 1)
    assert_on_devices("plain", 0)

    def through_python(devices, values, join=device.join_on_devices):
        return [tf.reshape(tf.numpy_function(lambda array: array, [one], one.dtype), one.shape) for one in join(devices, values)]

    with mock.patch("tfdist.comm.local_devices.join_on_devices", through_python):
        assert any("to CPU:0, for PyFunc" in fault for fault in run_and_audit("plain").faults)
    with mock.patch.object(context, "_on_own_devices", lambda function, *lists: list(map(function, *lists))):
        assert any("from CPU:2 to CPU:1" in fault for fault in run_and_audit("plain", is_custom=True).faults)


def test_a_wait_before_the_backward_pass_is_counted():
    def step(x, is_early):
        call = tf.numpy_function(lambda: 0, [], tf.int64)
        with tf.GradientTape() as tape, tf.control_dependencies([call] if is_early else []):
            tape.watch(x)
            y = tf.tanh(x)
        gradient = tape.gradient(y, x)
        with tf.control_dependencies([call]):
            return -gradient

    for is_early in (False, True):
        audit = Audit(["CPU:1"])
        audit.add(tf.function(step, autograph=False).get_concrete_function(tf.TensorSpec([LARGE]), is_early).graph)
        assert (len(audit.waits), len(audit.early_waits)) == (1, is_early)
