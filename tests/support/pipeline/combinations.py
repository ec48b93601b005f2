"""Helpers that train, interrupt and resume pipelines combined with other features."""

import keras
import numpy as np
import pytest

from tests.support.harness import Layout
from tests.support.pipeline.pipeline_model import compiled, fit
from tests.support.pipeline.prediction import tanh_chain
from tests.support.training import dense, some_data
from tfdist.callbacks import CheckpointAndResume
from tfdist.pipeline import PipelineModel

DATA = some_data(28)
TWO = Layout(2, 1, "mpi")
FOUR = Layout(4, 1, "mpi")
# Each of two pipelines splits its own half of a batch into micro-batches.
INTERLEAVED = [array[np.arange(28).reshape(7, 2, 2).swapaxes(1, 2).ravel()] for array in DATA]


def staged(strategy, optimizer, schedule="1f1b", balance=(1, 1), build=tanh_chain, **options):
    count = {"microbatches": 1} if schedule in ("gpipe", "1f1b") else {"async_microbatches": 2}
    with strategy.scope():
        return compiled(
            PipelineModel(build(sum(balance)), None, schedule, balance=list(balance), **count),
            optimizer(),
            **options,
        )


def trained(model, *callbacks, data=DATA, **arguments):
    fit(model, data, callbacks=list(callbacks), **arguments)
    return getattr(model, "model", model).get_weights()


class Interrupt(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs=None):
        if batch == 4:
            raise InterruptedError


def resumed(model, second=None, folder="checkpoints"):
    """The weights after an error in the fifth step, and a restart from the checkpoint within that
    epoch.
    """
    with pytest.raises(InterruptedError):
        trained(model, CheckpointAndResume(folder, every_steps=3), Interrupt())
    steps = []
    note = keras.callbacks.LambdaCallback(
        on_train_batch_begin=lambda batch, logs: steps.append(batch)
    )
    weights = trained(second or model, CheckpointAndResume(folder, every_steps=3), note)
    assert steps[0] in (3, 4)
    return weights


def tied(layers):
    inputs = keras.Input((6,))
    twice = dense(6, 1, activation="tanh")
    return keras.Model(inputs, dense(1, 3)(twice(dense(6, 2)(twice(inputs)))))


class Once(keras.callbacks.Callback):
    """Acts after a batch, the first time."""

    def __init__(self, batch, action):
        super().__init__()
        self.actions = {batch: action}

    def on_train_batch_end(self, batch, logs=None):
        self.actions.pop(batch, lambda logs: None)(logs)
