"""Bounds a step's bytes and counts by plain Keras's, with benchmarks/gpu_cost.py."""

import fcntl
import json
import pathlib
import subprocess
import sys

import pytest

from tests.gpu.launch import needs_emulator
from tests.support.harness import ROOT

EXTRA_HOST_WAITS = {"1x2": 12, "2x1": 6}

pytestmark = [needs_emulator, pytest.mark.timeout(900)]


@pytest.fixture
def results_folder(tmp_path_factory: pytest.TempPathFactory, worker_id: str) -> pathlib.Path:
    """Shared by pytest's workers, so that plain Keras runs once per model."""
    folder = tmp_path_factory.getbasetemp()
    return folder if worker_id == "master" else folder.parent


def measure(model: str, side: str, folder: pathlib.Path) -> dict[str, float]:
    output = folder / f"cost-{model}-{side}.json"
    with open(output.with_suffix(".lock"), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not output.exists():
            options = [f"--models={model}", f"--sides={side}", "--rounds=0", f"--output={output}"]
            subprocess.run([sys.executable, ROOT / "benchmarks/gpu_cost.py", *options], check=True)
    return json.loads(output.read_text())["models"][model][side]


@pytest.mark.parametrize("side", EXTRA_HOST_WAITS)
@pytest.mark.parametrize("model", ["small_conv", "small_transformer"])
def test_a_step_costs_about_what_it_does_in_plain_keras(
    model: str, side: str, results_folder: pathlib.Path
) -> None:
    ours = measure(model, side, results_folder)
    plain = measure(model, "plain", results_folder)

    # A step that left out work would meet every bound.
    assert ours["flops"] >= 0.99 * plain["flops"]
    assert ours["kernel_bytes"] >= 0.8 * plain["kernel_bytes"]
    assert ours["nccl_bytes"] >= plain["gradient_bytes"] / 2

    bounds = {
        "peak_bytes": 1.05 * plain["peak_bytes"] + plain["gradient_bytes"],
        "kernel_bytes": 1.08 * plain["kernel_bytes"],
        "host_waits": plain["host_waits"] + EXTRA_HOST_WAITS[side],
        "epoch_bytes_to_host": 2**20 - 1,
    }
    exceeded = [
        f"{name}: {ours[name]:,} > {bound:,.0f}"
        for name, bound in bounds.items()
        if ours[name] > bound
    ]
    assert not exceeded, "; ".join(exceeded)
