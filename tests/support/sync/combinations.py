"""Helpers that train and resume sync policies combined with other features."""

import keras
import numpy as np
import tensorflow as tf

from tests.support.callbacks.snapshot import snapshot
from tests.support.sync.local_sgd import some_rows
from tests.support.training import assert_equal_on_all_ranks, mlp
from tfdist import HierarchicalStrategy
from tfdist.callbacks import CheckpointAndResume
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.pipeline import PipelineModel
from tfdist.sync import FederatedAveraging

XLA = {"jit_compile": keras.__version__ >= "3"}


def sgd(**settings):
    return keras.optimizers.SGD(0.1, **{"momentum": 0.5, **settings})


def scaled(**settings):
    return LossScaleOptimizer(sgd(**settings), 4.0, dynamic_growth_steps=2)


def federated(**settings):
    x, y = some_rows(64)
    parts = (slice(0, 16), slice(16, 48), slice(48, 64))
    return FederatedAveraging(
        clients=[tf.data.Dataset.from_tensor_slices((x[p], y[p])).batch(8) for p in parts],
        **settings,
    )


def train(sync, optimizer=sgd, build=mlp, *, data=None, callbacks=(), options=None, **settings):
    """Two epochs; by default the last batch has three samples."""
    strategy = HierarchicalStrategy(sync=sync, **(options or {}))
    with strategy.scope():
        model = build()
        model.compile(optimizer(), "mse", **settings)
    x, y = data or some_rows(51)
    arguments = (
        {}
        if isinstance(sync, FederatedAveraging)
        else {"x": x, "y": y, "batch_size": 8, "shuffle": False}
    )
    model.fit(**arguments, epochs=2, verbose=0, callbacks=list(callbacks))
    assert_equal_on_all_ranks(strategy, model.get_weights())
    return model


def distance(first, second):
    return np.max(
        [
            np.abs(mine - theirs).max()
            for mine, theirs in zip(first.get_weights(), second.get_weights(), strict=True)
        ]
    )


def train_and_resume(name, *args, callbacks=(), **kwargs):
    """Also checks that resuming in the middle of the second epoch gives the same bits."""
    saving = [
        CheckpointAndResume(f"{name} whole", every_steps=3),
        snapshot(f"{name} whole", name, after_steps=7 + 5),
    ]
    uninterrupted = train(*args, callbacks=[*saving, *callbacks], **kwargs)
    assert (
        distance(
            uninterrupted,
            train(*args, callbacks=[CheckpointAndResume(name, every_steps=3)], **kwargs),
        )
        == 0
    )
    return uninterrupted


def overflowing(*rows):
    x, y = some_rows(51)
    y[list(rows)] = np.inf
    return x, y


def pipelined(build=mlp, schedule="gpipe", microbatches=2):
    def pipeline():
        return PipelineModel(
            build(), schedule=schedule, microbatches=microbatches, balance="parameters"
        )

    return {"build": pipeline, "options": {"pipelined": True, "sync_batch_norm": False}}
