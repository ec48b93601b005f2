"""The data of the three models, and how a side waits for its turn and reports."""

import json
import os
import pathlib
import signal
import time

import numpy as np

BATCHES = {"mlp": 256, "transformer": 16, "convnet": 64}
"""The global batch size of each model."""
STEPS = {"mlp": 60, "transformer": 10, "convnet": 10}
RATE = 1e-4


def samples(model: str, rank: int = 0, size: int = 1) -> tuple[np.ndarray, np.ndarray]:
    """The inputs and labels of an epoch; of each global batch, those of one rank."""
    rng = np.random.default_rng(0)
    count = BATCHES[model] * STEPS[model]
    if model == "transformer":
        x = rng.integers(0, 1000, (count, 64), np.int32)
        y = np.roll(x, -1, 1)
    else:
        x = rng.standard_normal((count, 128) if model == "mlp" else (count, 32, 32, 3), np.float32)
        y = rng.integers(0, 32 if model == "mlp" else 10, count, np.int32)
    return tuple(
        array.reshape(STEPS[model], size, -1, *array.shape[1:])[:, rank].reshape(
            -1, *array.shape[1:]
        )
        for array in (x, y)
    )


class Turns:
    """Suspends this process between epochs, so that it takes no CPU time from the running side."""

    def __init__(self, folder: str, epochs: int) -> None:
        self.rank = int(os.environ.get("OMPI_COMM_WORLD_RANK", os.environ.get("HOROVOD_RANK", "0")))
        self.epochs = epochs
        self._folder = pathlib.Path(folder)
        self._start_s = 0.0
        (self._folder / f"{os.getpid()}.pid").touch()

    def wait(self) -> None:
        """Returns when it is this side's turn."""
        os.kill(os.getpid(), signal.SIGSTOP)
        self._start_s = time.perf_counter()

    def report(self, loss: float) -> None:
        """Records the time since the turn began."""
        if self.rank == 0:
            with open(self._folder / "reports", "a") as file:
                file.write(json.dumps([time.perf_counter() - self._start_s, float(loss)]) + "\n")

    def run(self, step, batches) -> None:
        """Trains from within a turn, reporting the first step and each epoch after the first."""
        self.report(step(*batches[0]))
        for batch in batches[1:]:
            step(*batch)
        for _ in range(self.epochs):
            self.wait()
            self.report(np.mean([float(step(*batch)) for batch in batches]))
