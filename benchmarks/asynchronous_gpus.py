"""Throughput of `Asynchronous` on four emulated GPUs, with each rank as the slow one in turn.

    .venv-gpu/bin/python benchmarks/asynchronous_gpus.py

It needs no GPU: in the dry-run mode of tests/gpu/emulator, a step's matrix products occupy the
GPU's stream for 200 ms, or 800 on the slow rank. The host's time is real. Since no values are
computed, the start-up check is stubbed, and the comparison of weights reads zeros.

An epoch is timed with the barrier at its end. The baseline is the sum of the rates that the kernels
alone would allow. It takes about 6 minutes, and writes results/asynchronous_gpus.json.
"""

import argparse
import os
import pathlib
import subprocess
import sys
import time
from unittest import mock

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

import common

from tools.figures.asynchronous import asynchronous_gpus

ROOT = pathlib.Path(__file__).resolve().parents[1]
RANKS = 4
STEP_S, SLOW_STEP_S = 0.2, 0.8
BATCHES = 120
WIDTH = 64


def run_rank(rounds: int) -> None:
    import keras
    import numpy as np

    import tfdist
    from tests.gpu.emulator import control
    from tfdist.step.runner import StepRunner

    mock.patch("tfdist.strategy.preflight.check_reduction").start()
    StepRunner.compare_weights = control.reading_zeros()(StepRunner.compare_weights)
    strategy = tfdist.distribute(sync=tfdist.sync.Asynchronous())
    layers = [keras.layers.Dense(WIDTH), keras.layers.Dense(WIDTH)]
    model = keras.Sequential([keras.Input((WIDTH,)), *layers])
    model.compile(keras.optimizers.SGD(0.001, momentum=0.5), "mse")
    x = np.zeros((WIDTH * BATCHES, WIDTH), np.float32)

    # Two epochs compile the step and count its operations; None is an epoch without a slow rank.
    slow_ranks = [None, *range(RANKS)] * rounds
    ratios: dict[str, list[float]] = {}

    class Timer(keras.callbacks.Callback):
        def on_epoch_begin(self, epoch, logs=None):
            self.flops = control.counters(strategy.rank).flops
            if epoch >= 2:
                slow = slow_ranks[epoch - 2]
                self.steps_s = [SLOW_STEP_S if rank == slow else STEP_S for rank in range(RANKS)]
                control.set_durations(self.steps_s[strategy.rank] / self.step_flops, 0)
            self.start_s = time.perf_counter()

        def on_epoch_end(self, epoch, logs=None):
            rate = BATCHES / (time.perf_counter() - self.start_s)
            if epoch == 1:
                flops = control.counters(strategy.rank).flops - self.flops
                self.step_flops = sum(strategy.all_gather_object(flops)) / BATCHES
            if epoch >= 2:
                alone = sum(1 / step_s for step_s in self.steps_s)
                ratios.setdefault(str(slow_ranks[epoch - 2]), []).append(round(rate / alone, 3))

    epochs = 2 + len(slow_ranks)
    model.fit(x, x, WIDTH, epochs=epochs, shuffle=False, verbose=0, callbacks=[Timer()])
    if strategy.is_chief:
        common.print_result(ratios)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--as-rank", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.as_rank:
        run_rank(options.rounds)
        return

    command = [sys.executable, "-m", "tests.gpu.emulator"]
    command += [pathlib.Path(sys.executable).with_name("tfdist"), "run", "-np", str(RANKS)]
    command += ["--launcher", "tensorflow", __file__, "--as-rank", f"--rounds={options.rounds}"]
    emulator = {"MOCKGPU_DRY_RUN": "1", "MOCKGPU_DEVICES": str(RANKS), "TF_CPP_MIN_LOG_LEVEL": "2"}
    output = subprocess.check_output(command, cwd=ROOT, env=os.environ | emulator, text=True)
    results = {"by_slow_rank": common.parse_result(output)}
    common.write("asynchronous_gpus", results)
    for row in asynchronous_gpus(results):
        print(*row, sep="\t")


if __name__ == "__main__":
    main()
