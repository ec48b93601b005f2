"""What a checkpoint costs in time and memory, and whether the last committed one survives faults.

    python benchmarks/checkpoint.py           both parts
    python benchmarks/checkpoint.py cost      one process trains Dense layers with Adam, and saves
                                              to the temporary folder
    python benchmarks/checkpoint.py faults    SIGKILL, a simulated full disk and a failing bucket;
                                              needs s3fs and moto

`pause_s` is the time in the callback. `with_next_step_s` adds what the next step takes longer than
usual, and `lost_s` what all steps do until the commit: on CPUs, the writer shares their cores.
Times are medians. Memory is the largest rise of the peak resident size, as a multiple of the state.
"""

import contextlib
import ctypes
import json
import logging
import pathlib
import re
import statistics
import sys
import tempfile
import threading
import time

import common
import numpy as np

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent))

from tests.support.state import faults

WIDTH, LAYERS = 1054, (3, 12, 30)  # 40, 160 and 400 MB with Adam's state
SAVES = 7
PLAIN_STEPS = 3
MOMENTS = 30


def main() -> None:
    parts = {"cost": lambda: [cost(layers) for layers in LAYERS], "faults": survive_faults}
    path = common.RESULTS / "checkpoint.json"
    before = json.loads(path.read_text()) if path.exists() else {}
    results = {name: before[name] for name in parts if name in before} | {
        name: parts[name]() for name in sys.argv[1:] or parts
    }
    print(json.dumps(results, indent=1))
    common.write("checkpoint", results)


def survive_faults() -> dict:
    """Each asserts, after every fault, that the last committed checkpoint loads bit for bit."""
    logging.getLogger("tfdist").setLevel(logging.CRITICAL)
    with tempfile.TemporaryDirectory() as folder, faults.s3_server() as outages:
        interrupted = {
            "SIGKILL": faults.kill(f"{folder}/killed", MOMENTS),
            "full disk": faults.fill_disk(f"{folder}/full", MOMENTS),
            "failing bucket": faults.fail_bucket(outages, "s3://runs/failing", MOMENTS),
        }
    return {
        name: {"survived": MOMENTS, "interrupted_saves": count}
        for name, count in interrupted.items()
    }


def peak_bytes() -> int:
    """The largest resident size since the last call."""
    peak = (
        int(re.search(r"VmHWM:\s+(\d+)", pathlib.Path("/proc/self/status").read_text())[1]) * 1024
    )
    pathlib.Path("/proc/self/clear_refs").write_text("5")
    return peak


def cost(layers: int) -> dict:
    import keras

    import tfdist
    from tfdist.callbacks import CheckpointAndResume

    with tfdist.HierarchicalStrategy().scope():
        model = keras.Sequential(
            [keras.Input((WIDTH,)), *(keras.layers.Dense(WIDTH, "tanh") for _ in range(layers))]
        )
        model.compile(keras.optimizers.Adam(1e-5), "mse")
    size = 12 * model.count_params()
    x = np.random.default_rng(0).normal(size=(1000, WIDTH)).astype("float32")
    plain, saves, resumed = (
        [],
        [],
        {},
        # Each step is (seconds in the callback, total seconds, peak bytes).
        # A save is measured until its commit.
    )

    class Saving(CheckpointAndResume):
        """Alternates between steps without a write and a save."""

        def on_train_batch_begin(self, batch, logs=None):
            is_writing = any(thread.name == "tfdist-checkpoint" for thread in threading.enumerate())
            is_due = len(plain) == PLAIN_STEPS * (len(saves) + 2)
            if is_due and len(saves) == SAVES:
                raise InterruptedError
            if is_due:
                saves.append([])
            self.steps = saves[-1] if is_due or is_writing else plain
            self.every_steps = 1 if is_due else None
            peak_bytes()
            self.start_s = time.perf_counter()
            super().on_train_batch_begin(batch, logs)
            self.pause_s = time.perf_counter() - self.start_s

        def on_train_batch_end(self, batch, logs=None):
            self.steps.append((self.pause_s, time.perf_counter() - self.start_s, peak_bytes()))

    class Resuming(CheckpointAndResume):
        def on_train_begin(self, logs=None):
            # Or memory that training has freed would hide what is used.
            ctypes.CDLL(None).malloc_trim(0)
            peak_bytes()
            self.before = peak_bytes()
            self.start_s = time.perf_counter()
            super().on_train_begin(logs)

        def on_train_batch_begin(self, batch, logs=None):
            super().on_train_batch_begin(batch, logs)
            resumed.update(
                resume_s=time.perf_counter() - self.start_s,
                resume_memory=(peak_bytes() - self.before) / size,
            )
            raise InterruptedError

    with tempfile.TemporaryDirectory() as folder:
        for kind in (Saving, Resuming):
            with contextlib.suppress(InterruptedError):
                model.fit(x, x, batch_size=2, shuffle=False, verbose=0, callbacks=[kind(folder)])
    _, step_s, usual_bytes = np.median(plain[PLAIN_STEPS:], 0)
    costs = {
        "state_mb": size / 1e6,
        "step_s": step_s,
        "pause_s": statistics.median(steps[0][0] for steps in saves),
        "longest_pause_s": max(steps[0][0] for steps in saves),
        "with_next_step_s": statistics.median(steps[0][1] - step_s for steps in saves),
        "lost_s": statistics.median(sum(step[1] - step_s for step in steps) for steps in saves),
        "commit_s": statistics.median(sum(step[1] for step in steps) for steps in saves),
        "save_memory": (
            max(step[2] for steps in saves for step in steps)
            - min(usual_bytes, plain[2 * PLAIN_STEPS - 1][2])
        )
        / size,
    }
    return {name: round(float(value), 3) for name, value in (costs | resumed).items()}


if __name__ == "__main__":
    main()
