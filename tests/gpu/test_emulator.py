"""The emulator computes what the CPU does, and refuses what hardware would.

Its programs never import tfdist.
"""

import importlib.util
import os
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.gpu.emulator.control import is_active
from tests.gpu.emulator.trace import read_trace

pytestmark = pytest.mark.skipif(not is_active(), reason="needs the GPU emulator")

# Part of the name of a kernel that each case must launch, or it would compare the CPU with itself.
KERNELS = {
    "dense": "gemm",
    "dense-xla": "fusion",
    "conv": "convolution",
    "conv-xla": "convolution",
    "embedding": "Gather",
    "embedding-xla": "scatter",
    "float16": "half",
    "float16-xla": "fusion",
    "lstm": "lstm",
    "gru": "gru",
    "batch_norm": "batch_norm",
}


def run(program, *arguments, launcher=(), status=0, **variables):
    command = [*launcher, sys.executable, "-m", f"tests.gpu.emulator.checks.{program}", *arguments]
    environment = os.environ | {"CUDA_VISIBLE_DEVICES": "0,1"} | variables
    result = subprocess.run(
        command,
        cwd=Path(__file__).parents[2],
        env=environment,
        capture_output=True,
        text=True,
        timeout=280,
    )
    assert result.returncode == status, result.stderr
    return result.stderr


def uncompiled(case):
    return case.removesuffix("-xla")


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    run("models", folder / "gpu.npz", *KERNELS, MOCKGPU_TRACE=folder)
    run(
        "models",
        folder / "cpu.npz",
        *sorted(set(map(uncompiled, KERNELS))),
        CUDA_VISIBLE_DEVICES="",
    )
    return folder


@pytest.mark.parametrize("case", KERNELS)
def test_keras_trains_as_on_the_cpu(trained, case):
    with np.load(trained / "gpu.npz") as gpu, np.load(trained / "cpu.npz") as cpu:
        tolerance = 4e-3 if "float16" in case else 5e-6
        np.testing.assert_allclose(
            gpu[case], cpu[uncompiled(case)], rtol=0, atol=tolerance, equal_nan=False
        )
    (path,) = trained.glob("*.trace")
    current_case = None
    launched = set()
    for event in read_trace(path):
        if event.kind == "mark":
            current_case = event.detail
        elif event.kind == "launch" and current_case == case:
            launched.add(event.detail)
    assert any(KERNELS[case] in name for name in launched)


@pytest.mark.smoke
def test_operations_match_the_cpu_and_a_rounding_seed_makes_gpus_differ():
    run("operations")


@pytest.mark.parametrize("function", ["all_reduce", "send_and_receive", "hang_until_abort"])
def test_nccl(function):
    run("driver", function)


def test_live_streams_events_and_communicators_are_counted():
    run("driver", "count_live_handles")


@pytest.mark.parametrize(
    "function",
    [
        "large_work_is_counted_and_skipped",
        "small_values_are_real_unless_substituted",
        "durations_add_up_without_overshoot",
    ],
)
def test_dry_run(function):
    run("dry_run", function, MOCKGPU_DRY_RUN="1")


def test_dry_run_on_two_hosts():
    run(
        "dry_run",
        "links_between_hosts_are_slower_and_shared",
        MOCKGPU_DRY_RUN="1",
        MOCKGPU_DEVICES="4",
        MOCKGPU_GPUS_PER_HOST="2",
        CUDA_VISIBLE_DEVICES="0,1,2,3",
    )


REFUSALS = {
    "host_reads_device_memory": (-signal.SIGSEGV, "reading"),
    "kernel_reads_host_memory": (-signal.SIGABRT, "illegal address"),
    "unknown_instruction": (-signal.SIGABRT, "cannot run `wgmma"),
    "mismatched_collectives": (-signal.SIGABRT, "NCCL order"),
    "two_ranks_on_one_gpu": (1, "two NCCL ranks share a GPU"),
    "missing_function": (1, "missing cufftCreate"),
}


@pytest.mark.parametrize("function", REFUSALS)
def test_refuses(function):
    status, message = REFUSALS[function]
    assert message in run("driver", function, status=status)


@pytest.mark.skipif(
    importlib.util.find_spec("horovod") is None, reason="needs tools/horovod_nccl.sh"
)
def test_horovod_runs_on_nccl(tmp_path):
    run(
        "horovod_collectives", launcher=("horovodrun", "--gloo", "-np", "2"), MOCKGPU_TRACE=tmp_path
    )
    events = [event for path in tmp_path.glob("*.trace") for event in read_trace(path)]
    calls = {
        event.detail.split()[-1].partition(":")[0]
        for event in events
        if event.kind in ("nccl", "nccl_p2p")
    }
    assert calls == {
        "AllReduce",
        "AllGather",
        "Broadcast",
        "Reduce",
        "ReduceScatter",
        "Send",
        "Recv",
    }
