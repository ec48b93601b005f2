"""The job that pictures.py runs: the quick start with a seed, a step log and fault injection."""

import argparse
import os
import pathlib
import signal
import time

import keras
import numpy as np

import tfdist
from tfdist.callbacks import CheckpointAndResume

FAULT_STEP = 95
EVERY_STEPS = 25
STUCK_S = 75


def main():
    options = read_options()
    strategy = tfdist.distribute()
    keras.utils.set_random_seed(0)
    x = np.random.default_rng(0).normal(size=(4096, 20)).astype("float32")
    y = (x[:, :10].sum(1) > x[:, 10:].sum(1)).astype("int32")
    model = keras.Sequential(
        [keras.Input((20,)), keras.layers.Dense(64, activation="relu"), keras.layers.Dense(2)]
    )
    model.compile(
        keras.optimizers.Adam(0.01),
        keras.losses.SparseCategoricalCrossentropy(from_logits=True),
        metrics=["accuracy"],
    )
    if options.fault == "alone" and strategy.is_chief:
        note_the_time()
        model.evaluate(x, y, verbose=0)
    checkpoints = (
        [CheckpointAndResume("checkpoints", every_steps=EVERY_STEPS)] if options.resume else []
    )
    model.fit(
        x,
        y,
        batch_size=64,
        epochs=3,
        validation_split=0.1,
        verbose=0,
        callbacks=[*checkpoints, Steps(options.fault)],
    )
    if strategy.is_chief:
        np.save("weights.npy", np.concatenate([weight.ravel() for weight in model.get_weights()]))


def read_options():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--fault", choices=["alone", "error", "kill", "stuck"])
    parser.add_argument("--resume", action="store_true")
    return parser.parse_args()


class Steps(keras.callbacks.Callback):
    """Logs each step's number and loss on rank 0, and injects the fault on rank 1."""

    def __init__(self, fault):
        super().__init__()
        self.fault = fault

    def on_train_batch_end(self, batch, logs=None):
        step = int(self.model.optimizer.iterations.numpy())
        rank = self.model.distribute_strategy.rank
        if rank == 0:
            with pathlib.Path("steps.txt").open("a") as file:
                print(step, logs["loss"], file=file)
        if rank == 1 and step == FAULT_STEP and self.fault:
            inject(self.fault)

    # It has no state to save; without these two, CheckpointAndResume would warn of it.
    def get_state(self):
        return {}

    def set_state(self, state):
        pass


def inject(fault):
    note_the_time()
    if fault == "error":
        raise OSError("No space left on device")
    if fault == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if fault == "stuck":
        time.sleep(STUCK_S)


def note_the_time():
    pathlib.Path("fault.txt").write_text(str(time.time()))


if __name__ == "__main__":
    main()
