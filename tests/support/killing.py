"""Starts of a training script that are killed, and one that is not: `make soak` does so at many
moments, on several layouts.
"""

import argparse
import contextlib
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import time

import keras
import numpy as np
import psutil

sys.path.insert(0, str(pathlib.Path(__file__).parents[2]))

from tests.support.harness import launch_command, launch_environ, Layout, RANK_PROGRAM
from tests.support.preloaded import preloaded
from tfdist import HierarchicalStrategy

EPOCHS = 5
STEPS = 8
_FILES = "TFDIST_TEST_FILES"


class Tell(keras.callbacks.Callback):
    """Says each step, and gives whoever kills some time."""

    def on_train_batch_end(self, batch, logs=None):
        print("step", flush=True)
        time.sleep(0.02)


def train() -> None:
    """What each rank does: training that is saved and resumed, and at its end the weights."""
    from tests.support.callbacks.checkpoint_and_resume import Noise, run, shuffled

    checkpoints, weights = os.environ[_FILES].split(os.pathsep)
    strategy = HierarchicalStrategy()
    settings = {"every_steps": 3}
    model, _ = run(
        checkpoints,
        EPOCHS,
        Noise(),
        Tell(),
        data=lambda: shuffled(6),
        strategy=strategy,
        settings=settings,
    )
    if strategy.is_chief:
        np.savez(weights, *model.get_weights())


def start(
    layout: Layout, folder: pathlib.Path, name: str, after_steps: int | None, then_s: float = 0.0
) -> bool:
    """Trains once; all processes are killed at a moment, unless that is None.

    Args:
        layout: The processes.
        folder: For files.
        name: Of the checkpoints, and of the weights at the end.
        after_steps: The steps of all processes together before the moment.
        then_s: How much later it is.

    Returns:
        Whether it came to its end.
    """
    here = pathlib.Path(tempfile.mkdtemp(dir=folder))
    rank = [*RANK_PROGRAM, preloaded(), str(here), "tests.support.killing", "train"]
    files = os.pathsep.join([str(folder / name), str(folder / f"{name}.npz")])
    environ = launch_environ(here) | {"TFDIST_TEST_DEVICES": "1", _FILES: files}
    with (
        open(folder / "errors.log", "ab") as errors,
        subprocess.Popen(
            [*launch_command(layout), *rank], env=environ, cwd=here, stdout=errors, stderr=errors
        ) as process,
    ):
        while process.poll() is None and (after_steps is None or _steps(here) < after_steps):
            time.sleep(0.002)
        if process.poll() is None:
            time.sleep(then_s)
            _kill_all(here, process.pid)
        return process.wait() == 0


def _steps(here: pathlib.Path) -> int:
    return sum(log.read_bytes().count(b"step") for log in here.glob("*.log"))


def weights_differ(folder: pathlib.Path, one: str, other: str) -> list[str]:
    """The weights of two runs that are not the same to the bit."""
    with np.load(folder / f"{one}.npz") as mine, np.load(folder / f"{other}.npz") as theirs:
        return [name for name in mine.files if not np.array_equal(mine[name], theirs[name])]


def _kill_all(here: pathlib.Path, launcher: int) -> None:
    """Kills the ranks, and then their launcher, before any of them can tell another."""
    launched = psutil.Process(launcher).children(recursive=True)
    for pid in [
        *(int(file.read_text()) for file in here.glob("*.pid")),
        launcher,
        *(process.pid for process in launched),
    ]:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    psutil.wait_procs(launched, timeout=20)


def main() -> int:
    parser = argparse.ArgumentParser(
        description=(
            "Kills training at many moments, and compares its end with that of an undisturbed run."
        )
    )
    parser.add_argument("--moments", type=int, default=8, help="for each layout")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    rng = np.random.default_rng(options.seed)
    failed = 0
    for layout in (Layout(1), Layout(2, 1, "mpi"), Layout(2, 1, "horovod")):
        with tempfile.TemporaryDirectory() as name:
            folder = pathlib.Path(name)
            if not start(layout, folder, "whole", None):
                raise RuntimeError(
                    f"{layout}: the undisturbed run failed:\n"
                    f"{(folder / 'errors.log').read_text()[-2000:]}"
                )
            for moment in range(options.moments):
                # Each run is killed up to three times, in steps and while files are written.
                kills = [
                    (
                        int(rng.integers(1, EPOCHS * STEPS * layout.processes // 2)),
                        rng.uniform(0, 0.06),
                    )
                    for _ in range(moment % 3 + 1)
                ]
                ended = [start(layout, folder, f"run{moment}", *kill) for kill in kills]
                if not any(ended):
                    start(layout, folder, f"run{moment}", None)
                wrong = weights_differ(folder, "whole", f"run{moment}")
                failed += bool(wrong)
                print(
                    f"{layout}  killed at {[steps for steps, _ in kills]} steps: "
                    f"{wrong or 'the same weights'}",
                    flush=True,
                )
    return failed


if __name__ == "__main__":
    sys.exit(main())
