"""What does it save to let each rank update a part of the layers?

    mpirun -np 2 python benchmarks/layerwise.py    about 4 minutes; other launchers also work

Two ranks with one thread each train a model of square matrices by Keras's Muon, which works on
whole matrices, and by Adam: with `shard_optimizer=True`, and without, in turns. Told are the
seconds of a step, the part of them that the update takes, which is a step less one that changes
nothing, and what a rank holds for the optimizer. And K-FAC, which looks at layers every 10 steps
and inverts every 100, beside SGD, on a small convolutional network.

Writes benchmarks/results/layerwise.json.
"""

import argparse
import os
import statistics
import time

# NumPy inverts matrices; it reads this when it is imported.
os.environ["OPENBLAS_NUM_THREADS"] = "1"

import common
import keras
import numpy as np
import tensorflow as tf

import tfdist
from tfdist._compat.optimizers.slots import slots_of
from tfdist._compat.variables import copies
from tfdist.optimizers import KFAC

OPTIMIZERS = {
    "Muon": lambda: keras.optimizers.Muon(0.001),
    "Adam": lambda: keras.optimizers.Adam(0.001),
}
WIDTH = 512
LAYERS = 8
STEPS = 5
BATCH = 4
KINDS = {"plain": False, "sharded": True}


class Held(keras.callbacks.Callback):
    """Notes the bytes of the slots that this rank has."""

    bytes = 0

    def on_train_batch_end(self, batch, logs=None):
        self.bytes = sum(
            copies(slot)[0].numpy().nbytes for slot, _ in slots_of(self.model.optimizer)
        )


class Ends(keras.callbacks.Callback):
    """Notes when each step has ended: `fit` itself gives all ranks all slots when it ends."""

    def on_train_begin(self, logs=None):
        self.ends_s = []

    def on_train_batch_end(self, batch, logs=None):
        self.ends_s.append(time.perf_counter())


def make(sharded, optimizer):
    with tfdist.HierarchicalStrategy(shard_optimizer=sharded).scope():
        hidden = [keras.layers.Dense(WIDTH, "tanh", use_bias=False) for _ in range(LAYERS)]
        model = keras.Sequential([keras.Input((WIDTH,)), *hidden])
        model.compile(optimizer, "mse", jit_compile=False)
    return model


def time_step(model, x, callbacks=()):
    ends = Ends()
    model.fit(x, x, batch_size=BATCH, shuffle=False, verbose=0, callbacks=[ends, *callbacks])
    return (ends.ends_s[-1] - ends.ends_s[0]) / (STEPS - 1)


def time_kfac(repeats):
    """Seconds a step by SGD and by K-FAC, in turns of 100 steps."""
    data = np.random.default_rng(0)
    x = data.normal(size=(3200, 28, 28, 1)).astype("float32")
    y = data.integers(0, 10, 3200)
    layers = keras.layers
    models = {}
    for name, optimizer in {
        "SGD": keras.optimizers.SGD(0.01, momentum=0.9),
        "K-FAC": KFAC(0.01),
    }.items():
        with tfdist.HierarchicalStrategy().scope():
            convolutions = [
                layers.Conv2D(width, 3, strides=2, activation="relu") for width in (16, 32, 64)
            ]
            models[name] = keras.Sequential(
                [
                    keras.Input((28, 28, 1)),
                    *convolutions,
                    layers.GlobalMaxPooling2D(),
                    layers.Dense(10, "softmax"),
                ]
            )
            models[name].compile(optimizer, "sparse_categorical_crossentropy", jit_compile=False)
    steps_s = {name: [] for name in models}
    for _ in range(repeats + 1):
        for name, model in models.items():
            begun_s = time.perf_counter()
            model.fit(x, y, batch_size=32, shuffle=False, verbose=0)
            steps_s[name].append((time.perf_counter() - begun_s) / 100)
    return {name: times[1:] for name, times in steps_s.items()}  # the first is traced


def main():
    parser = argparse.ArgumentParser(
        description="Times steps whose updates are sharded across ranks."
    )
    parser.add_argument("--repeats", type=int, default=7)
    options = parser.parse_args()
    tf.config.threading.set_intra_op_parallelism_threads(1)
    tf.config.threading.set_inter_op_parallelism_threads(2)
    x = np.random.default_rng(0).normal(size=(STEPS * BATCH, WIDTH)).astype("float32")
    results = {}
    for name, create in OPTIMIZERS.items():
        models = {kind: make(sharded, create()) for kind, sharded in KINDS.items()}
        held = {}
        models["no update"] = make(False, keras.optimizers.SGD(0.0))
        for kind, model in models.items():
            noted = Held()
            time_step(model, x, [noted])  # which traces it
            held[kind] = noted.bytes
        steps_s = {kind: [] for kind in models}
        for _ in range(options.repeats):
            for kind, model in models.items():
                steps_s[kind].append(time_step(model, x))
        medians = {kind: statistics.median(times) for kind, times in steps_s.items()}
        updates_s = {kind: medians[kind] - medians["no update"] for kind in KINDS}
        results[name] = {
            "step_s": medians,
            "update_s": updates_s,
            "slots_bytes": held,
            "steps_s": steps_s,
        }
    kfac_s = time_kfac(options.repeats)
    if tfdist.HierarchicalStrategy().rank:
        return
    for name, result in results.items():
        ratios = {
            what: result[what]["sharded"] / result[what]["plain"]
            for what in ("step_s", "update_s", "slots_bytes")
        }
        print(
            f"{name}: sharded / plain: "
            + ", ".join(f"{what.partition('_')[0]} {ratio:.2f}" for what, ratio in ratios.items())
        )
    medians = {name: statistics.median(times) for name, times in kfac_s.items()}
    print(f"a step of a small network: K-FAC / SGD {medians['K-FAC'] / medians['SGD']:.2f}")
    common.write(
        "layerwise", {**results, "K-FAC": {"step_s": medians, "steps_s": kfac_s}}, "one a rank"
    )


if __name__ == "__main__":
    main()
