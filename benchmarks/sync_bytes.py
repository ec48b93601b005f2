"""What does an exchange after 50 steps save, between hosts that are far from each other?

    sudo python benchmarks/sync_bytes.py       about 6 minutes

Two test hosts at 100 Mbit/s train weights of the shapes of ResNet-50's, 102 MB, with a gradient
that costs next to nothing to compute. Bytes a step are those that leave a host, by its network
interface; steps take turns. Writes benchmarks/results/sync_bytes.json and .png.
"""

import argparse
import statistics

import common
import hosts

RATE_MBIT = 100
EVERY_STEPS = 50
SIDES = {"every step": 2, f"DiLoCo({EVERY_STEPS})": EVERY_STEPS}
"""How many steps are measured at a time."""


def main() -> None:
    parser = argparse.ArgumentParser(description="Bytes and time of a step, exchanged or not.")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(options.rounds)
        return
    results = hosts.run_on_hosts(__file__, RATE_MBIT, options.rounds)
    medians = {
        what: {side: statistics.median(found) for side, found in sides.items()}
        for what, sides in results.items()
    }
    path = common.write("sync_bytes", {"rate_mbit": RATE_MBIT, **results}, "one a rank")
    common.draw_bars(path, f"102 MB of weights, 2 hosts at {RATE_MBIT} Mbit/s", "a step", medians)
    (plain_mb, rare_mb), (plain_s, rare_s) = (
        list(medians[what].values()) for what in ("MB", "seconds")
    )
    print(f"every step {plain_mb:.1f} MB, {plain_s:.2f} s; DiLoCo {rare_mb:.2f} MB, {rare_s:.3f} s")
    print(f"1/{plain_mb / rare_mb:.1f} of the bytes, {plain_s / rare_s:.1f} x the rate")


def work(rounds: int) -> None:
    import keras
    import numpy as np

    import tfdist

    models = []
    for sync in (None, tfdist.sync.DiLoCo(EVERY_STEPS)):
        strategy = tfdist.HierarchicalStrategy(["CPU:0"], sync=sync)
        models.append(hosts.make_model(strategy, keras.optimizers.SGD(1e-3)))
    found = {what: {side: [] for side in SIDES} for what in ("MB", "seconds")}
    for number in range(rounds + 1):
        for (side, steps), model in zip(SIDES.items(), models, strict=True):
            x = np.ones((2 * steps, 1), "float32")
            before = hosts.now()
            model.fit(x, x, batch_size=2, shuffle=False, verbose=0)
            seconds, sent_mb = np.subtract(hosts.now(), before) / steps
            if number:  # the first traces the steps
                found["seconds"][side].append(float(seconds))
                found["MB"][side].append(float(sent_mb))
    if strategy.rank == 0:
        common.tell(found)


if __name__ == "__main__":
    main()
