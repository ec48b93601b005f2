"""What does it cost between hosts that each updates a part of the weights?

    sudo python benchmarks/sharded_hosts.py       about 4 minutes

Two test hosts at 1 Gbit/s train weights of the shapes of ResNet-50's, 102 MB, by Adam, with
`shard_optimizer=True` and without, in turns, with a gradient that costs next to nothing to compute.
Writes benchmarks/results/sharded_hosts.json and .png.
"""

import argparse
import statistics

import common
import hosts

STEPS = 5


def main() -> None:
    parser = argparse.ArgumentParser(description="A step by Adam, sharded or not, between hosts.")
    parser.add_argument("--rate", type=int, default=1000, help="of the wire, in Mbit/s")
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--worker", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        work(options.rounds)
        return
    results = hosts.run_on_hosts(__file__, options.rate, options.rounds)
    path = common.write("sharded_hosts", {"rate_mbit": options.rate, **results}, "one a rank")
    medians = {
        what: {side: statistics.median(found) for side, found in sides.items()}
        for what, sides in results.items()
    }
    common.draw_bars(
        path, f"102 MB of weights by Adam, 2 hosts at {options.rate} Mbit/s", "a step", medians
    )
    for what, sides in medians.items():
        print(
            f"{what}: plain {sides['plain']:.2f}, sharded {sides['sharded']:.2f}: "
            f"{sides['sharded'] / sides['plain']:.3f} x"
        )


def work(rounds: int) -> None:
    import keras
    import numpy as np

    import tfdist

    class Ends(keras.callbacks.Callback):
        """When each step has ended, and what was sent by then; `fit` itself also exchanges when it
        ends.
        """

        def on_train_begin(self, logs=None):
            self.ends = []

        def on_train_batch_end(self, batch, logs=None):
            self.ends.append(hosts.now())

    models = {}
    for side, is_sharded in (("plain", False), ("sharded", True)):
        strategy = tfdist.HierarchicalStrategy(["CPU:0"], shard_optimizer=is_sharded)
        models[side] = hosts.make_model(strategy, "adam")
    found = {what: {side: [] for side in models} for what in ("MB", "seconds")}
    x = np.ones((2 * STEPS, 1), "float32")
    for number in range(rounds + 1):
        for side, model in models.items():
            ends = Ends()
            model.fit(x, x, batch_size=2, shuffle=False, verbose=0, callbacks=[ends])
            seconds, sent_mb = np.subtract(ends.ends[-1], ends.ends[0]) / (STEPS - 1)
            if number:  # the first traces the steps
                found["seconds"][side].append(float(seconds))
                found["MB"][side].append(float(sent_mb))
    if strategy.rank == 0:
        common.tell(found)


if __name__ == "__main__":
    main()
