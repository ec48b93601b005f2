"""Refuses the features of a job or a `fit` that are incompatible with `Asynchronous`."""

from __future__ import annotations

from typing import cast

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.model_code import user_classes
from tfdist._compat.optimizers.capabilities import accumulates
from tfdist.comm.process_group import ProcessGroup
from tfdist.compatibility import check_compatible, Feature
from tfdist.data.datasets.per_rank import is_per_rank
from tfdist.step.features import model_features
from tfdist.sync.asynchronous import Asynchronous


def check_job(sync: Asynchronous, group: ProcessGroup) -> None:
    """Refuses a rank that joins a running job, and ranks with several devices."""
    topology = group.global_world.topology
    features = {
        Feature.JOINING: group.is_joining,
        Feature.SEVERAL_DEVICES: topology.num_replicas > topology.size,
    }
    check_compatible(sync.features, features)


def check_fit(sync: Asynchronous, arguments: dict[str, object]) -> None:
    """Refuses a `fit` whose model, optimizer, data or callbacks `Asynchronous` cannot support."""
    model = cast("keras.Model", arguments["self"])
    optimizer = getattr(model, "optimizer", None)
    x = arguments.get("x")
    callbacks = arguments.get("callbacks")
    callbacks = tf.nest.flatten(getattr(callbacks, "callbacks", callbacks))
    names = (type(callback).__name__ for callback in callbacks if _uses_state_of_steps(callback))
    has_own_step = any("train_step" in vars(owner) for owner in (model, *user_classes(model)))
    features = {
        Feature.ACCUMULATION: accumulates(optimizer) and type(optimizer).__name__,
        Feature.CUSTOM_TRAIN_STEP: has_own_step and type(model).__name__,
        Feature.DISTRIBUTED_DATASET: isinstance(x, tf.distribute.DistributedDataset),
        Feature.EAGER: model.run_eagerly or tf.config.functions_run_eagerly(),
        Feature.PER_RANK_DATA: is_per_rank(x),
        Feature.STEP_STATE_CALLBACK: next(names, None),
    }
    check_compatible(sync.features, model_features(model), features)


def _uses_state_of_steps(callback: keras.callbacks.Callback) -> bool:
    # Keras's `ModelCheckpoint` and `BackupAndRestore` have this argument.
    saves_within_epochs = getattr(callback, "save_freq", "epoch") not in ("epoch", False)
    return saves_within_epochs or getattr(callback, "uses_state_of_steps", False)
