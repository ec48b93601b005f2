"""What does the analysis of a custom training step cost?

    python benchmarks/custom_step.py

Trains the same custom step on two ranks with the analysis, and with the gradient scale given by
`loss_reduction`, alternating in one run. Prints the ratio of the step times, and the time of the
first epoch, which traces. Writes benchmarks/results/custom_step.json.
"""

import statistics
import sys
import time

import common

REPEATS = 15
STEPS = 200
BATCH = 64
WIDTH = 64
DEPTH = 4
SIDES = {"mean": ("auto", "mean"), "sum": ("auto", "sum")}


def main() -> None:
    ranks = common.start_ranks(2, __file__, "rank")
    output, _ = (rank.communicate()[0] for rank in ranks)
    results = common.told(output)
    for loss, found in results.items():
        ratios = found["ratios"]
        low, middle, high = statistics.quantiles(ratios, n=4)
        first = ", ".join(
            f"{side} {seconds:.1f} s" for side, seconds in found["first_epoch_s"].items()
        )
        print(
            f"{loss}: {middle:.3f} x loss_reduction={loss!r} (quartiles {low:.3f} to {high:.3f}); "
            f"first epoch: {first}"
        )
    common.write("custom_step", results)


def build(loss: str, loss_reduction: str) -> object:
    import keras
    import tensorflow as tf

    import tfdist

    class Custom(keras.Sequential):
        def train_step(self, data: tuple) -> dict:
            with tf.GradientTape() as tape:
                errors = tf.reduce_mean(tf.square(self(data[0], training=True) - data[1]), 1)
                cost = tf.reduce_mean(errors) if loss == "mean" else tf.reduce_sum(errors) / BATCH
            self.optimizer.apply_gradients(
                zip(
                    tape.gradient(cost, self.trainable_weights), self.trainable_weights, strict=True
                )
            )
            return {"cost": cost}

    with tfdist.HierarchicalStrategy(loss_reduction=loss_reduction).scope():
        model = Custom(
            [keras.Input((WIDTH,)), *(keras.layers.Dense(WIDTH, "tanh") for _ in range(DEPTH))]
        )
        model.compile("adam")
    return model


def rank() -> None:
    import numpy as np

    x = np.random.default_rng(0).normal(size=(STEPS * BATCH, WIDTH)).astype("float32")

    def epoch_s(model: object) -> float:
        begun = time.perf_counter()
        model.fit(x, x, batch_size=BATCH, shuffle=False, verbose=0)
        return time.perf_counter() - begun

    epoch_s(build("mean", "mean"))  # the first fit of a process pays for more than its trace
    results = {}
    for loss, sides in SIDES.items():
        models = {side: build(loss, side) for side in sides}
        first = {side: epoch_s(model) for side, model in models.items()}
        turns = [
            {side: epoch_s(models[side]) for side in sorted(sides, reverse=bool(turn % 2))}
            for turn in range(REPEATS)
        ]
        results[loss] = {
            "first_epoch_s": first,
            "epochs_s": turns,
            "ratios": [turn["auto"] / turn[loss] for turn in turns],
        }
    common.tell(results)


if __name__ == "__main__":
    rank() if sys.argv[1:] == ["rank"] else main()
