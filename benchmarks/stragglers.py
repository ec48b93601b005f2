"""What do ranks gain that need not wait for each other in every step?

    python benchmarks/stragglers.py            about 3 minutes

Four ranks train a small model; each sleeps before each step, for a time that is drawn anew: 40 ms
in the mean, exponentially distributed, so that in every step another rank is the slowest. Steps a
second are measured in turns: exchanging in every step, and with up to 3 steps of staleness. A
second pair has one rank that is always slower: there staleness cannot help.

Writes benchmarks/results/stragglers.json and .png.
"""

import argparse
import os
import statistics
import subprocess
import time

import common

SLEEP_S = 0.04
RANKS = 4
STEPS = 60
ROUNDS = 7
SIDES = ("every step", "BoundedStaleness(3)")


def main() -> None:
    parser = argparse.ArgumentParser(description="Steps a second of ranks that are slow at random.")
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    if parser.parse_args().worker:
        work()
        return
    environ = {
        **os.environ,
        "TF_CPP_MIN_LOG_LEVEL": "2",
        "TF_NUM_INTRAOP_THREADS": "1",
        "TF_NUM_INTEROP_THREADS": "1",
    }
    start = ["tfdist", "run", "-np", str(RANKS), "--launcher", "mpirun", __file__, "--worker"]
    output = subprocess.run(
        start, env=environ, stdout=subprocess.PIPE, text=True, check=True
    ).stdout
    steps_per_s = common.told(output)
    medians = {
        kind: {side: statistics.median(found) for side, found in sides.items()}
        for kind, sides in steps_per_s.items()
    }
    path = common.write(
        "stragglers", {"steps_per_s": steps_per_s, "sleep_s": SLEEP_S, "ranks": RANKS}, "one a rank"
    )
    common.draw_bars(path, f"{RANKS} ranks, of which some are slow", "steps a second", medians)
    for kind, median in medians.items():
        print(
            f"{kind}: {', '.join(f'{side} {value:.1f} steps/s' for side, value in median.items())}",
            end="; ",
        )
        print(f"{median[SIDES[1]] / median[SIDES[0]]:.2f} x")


def work() -> None:
    import keras
    import numpy as np

    import tfdist

    class Slow(keras.callbacks.Callback):
        """Sleeps before each step."""

        def __init__(self, draw_s):
            super().__init__()
            self.draw_s = draw_s

        def on_train_batch_begin(self, batch, logs=None):
            time.sleep(self.draw_s())

    strategies = [
        tfdist.HierarchicalStrategy(["CPU:0"], sync=sync)
        for sync in (None, tfdist.sync.BoundedStaleness(3))
    ]
    rank = strategies[0].rank
    rng = np.random.default_rng(strategies[0].rank)
    kinds = {
        "each slow at random": lambda: rng.exponential(SLEEP_S),
        "one always slower": lambda: SLEEP_S * (1 + (rank == 1)),
    }
    x = np.ones((16 * STEPS, 32), "float32")
    y = np.ones((16 * STEPS, 1), "float32")
    models = []
    for strategy in strategies:
        with strategy.scope():
            models.append(
                keras.Sequential(
                    [keras.Input((32,)), keras.layers.Dense(32), keras.layers.Dense(1)]
                )
            )
            models[-1].compile("sgd", "mse")
    found = {kind: {side: [] for side in SIDES} for kind in kinds}
    for number in range(ROUNDS + 1):
        for kind, draw_s in kinds.items():
            for side, model in zip(SIDES, models, strict=True):
                begin = time.perf_counter()
                model.fit(x, y, batch_size=16, shuffle=False, verbose=0, callbacks=[Slow(draw_s)])
                if number:  # the first traces the steps
                    found[kind][side].append(STEPS / (time.perf_counter() - begin))
    if rank == 0:
        common.tell(found)


if __name__ == "__main__":
    main()
