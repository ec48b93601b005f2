"""One training as both the uninterrupted run and the interrupted one."""

import pathlib
import shutil

import keras

from tfdist.callbacks import CheckpointAndResume
from tfdist.callbacks._parts.resumption import callbacks_of


def snapshot(folder, copy, *, after_steps):
    """A callback that copies the checkpoints that a crash after so many steps would leave.

    It follows `CheckpointAndResume`.
    """
    steps = []

    class Snapshot(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            steps.append(batch)
            if len(steps) == after_steps:
                callbacks_of(CheckpointAndResume)[0].wait()
            if len(steps) == after_steps and self.model.distribute_strategy.is_chief:
                shutil.copytree(folder, copy)
                # A run that starts over would end with the same weights.
                assert any(pathlib.Path(copy).glob("*-step-*.tfdist"))

    return Snapshot()
