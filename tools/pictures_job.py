"""The quick start's training, with a seed, a log of its steps and accidents: what pictures.py starts, in a folder of its own."""

import argparse
import os
import pathlib
import signal
import time

import keras
import numpy as np

import tfdist
from tfdist.callbacks import CheckpointAndResume

ACCIDENT_STEP, EVERY_STEPS, STUCK_S = 95, 25, 75


def main():
    options = read_options()
    strategy = tfdist.distribute()
    keras.utils.set_random_seed(0)
    x = np.random.default_rng(0).normal(size=(4096, 20)).astype("float32")
    y = (x[:, :10].sum(1) > x[:, 10:].sum(1)).astype("int32")
    model = keras.Sequential([keras.Input((20,)), keras.layers.Dense(64, activation="relu"), keras.layers.Dense(2)])
    model.compile(keras.optimizers.Adam(0.01), keras.losses.SparseCategoricalCrossentropy(from_logits=True), metrics=["accuracy"])
    if options.accident == "alone" and strategy.is_chief:
        note_the_time()
        model.evaluate(x, y, verbose=0)
    keep = [CheckpointAndResume("kept", every_steps=EVERY_STEPS)] if options.resume else []
    model.fit(x, y, batch_size=64, epochs=3, validation_split=0.1, verbose=0, callbacks=[*keep, Steps(options.accident)])
    if strategy.is_chief:
        np.save("weights.npy", np.concatenate([weight.ravel() for weight in model.get_weights()]))


def read_options():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--accident", choices=["alone", "error", "kill", "stuck"])
    parser.add_argument("--resume", action="store_true")
    return parser.parse_args()


class Steps(keras.callbacks.Callback):
    """Notes each step's number and loss on rank 0, and lets the accident happen to rank 1."""

    def __init__(self, accident):
        super().__init__()
        self.accident = accident

    def on_train_batch_end(self, batch, logs=None):
        step, rank = int(self.model.optimizer.iterations.numpy()), self.model.distribute_strategy.rank
        if rank == 0:
            with pathlib.Path("steps.txt").open("a") as file:
                print(step, logs["loss"], file=file)
        if rank == 1 and step == ACCIDENT_STEP and self.accident:
            happen(self.accident)

    # It has nothing to keep; without these two, CheckpointAndResume would warn of it.
    def get_state(self):
        return {}

    def set_state(self, state):
        pass


def happen(accident):
    note_the_time()
    if accident == "error":
        raise OSError("No space left on device")
    if accident == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if accident == "stuck":
        time.sleep(STUCK_S)


def note_the_time():
    pathlib.Path("accident.txt").write_text(str(time.time()))


if __name__ == "__main__":
    main()
