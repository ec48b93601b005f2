"""One small training that takes any set of features, and the set whose result it must have.

The lossy methods lose nothing on this data, so that one plain Keras process is their oracle too.
Both large gradients have rank 2, which PowerSGD sends exactly, and only an eighth of the one that
DGC sparsifies is not zero.
"""

import contextlib
import os
import signal
from typing import NamedTuple

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.step.rounded_exchange import RoundedExchange, Rounding
from tests.support.comm.reducers.reducers import place_ranks
from tests.support.rank import this_rank
from tests.support.training import dense
from tfdist import callbacks, optimizers, sync
from tfdist.compatibility import CONFLICTS
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.pipeline import PipelineModel

INPUTS = 256
BATCH = 12
SAMPLES = 45
EPOCHS = 2
SYNCS = {
    "local SGD": lambda: sync.LocalSGD(2),
    "DiLoCo": lambda: sync.DiLoCo(2, start_step=2),
    "hosts": lambda: sync.LocalSGD(2, scope="hosts"),
    "fragments": lambda: sync.LocalSGD(4, fragments=2),
    "stale": lambda: sync.BoundedStaleness(1),
    "proximal": lambda: sync.FederatedAveraging(proximal=0.5),
}


class FeatureSet(NamedTuple):
    ranks: int = 1
    launcher: str = "none"
    devices: int = 1
    elastic: bool = False
    xla: bool = False
    eager: bool = False
    sharding: str = ""
    compression: str = ""
    algorithm: str = "auto"
    sync: str = ""
    pipeline: str = ""
    async_microbatches: int = 1
    optimizer: str = "Adam"
    accumulation: str = ""
    clips: bool = False
    ema: bool = False
    precision: str = ""
    steps_per_execution: int = 1
    custom_step: bool = False
    checkpoints: str = ""
    rollback: bool = False
    # Only in oracles: the rounding that one process imitates.
    rounding: Rounding | None = None

    def __str__(self):
        return " ".join(
            f"{name}={value!r}"
            for name, value in self._asdict().items()
            if value != self._field_defaults[name]
        )

    @property
    def is_asynchronous(self):
        return self.pipeline.startswith(("spectrain", "stash"))

    @property
    def loses_a_rank(self):
        """Local steps and residuals are lost with their rank, by design."""
        return self.elastic and not self.sync and self.compression != "powersgd"

    @property
    def is_plain(self):
        """Whether this oracle needs nothing of tfdist."""
        return (
            self.ranks == 1
            and self.optimizer in ("Adam", "SGD")
            and self.accumulation != "wrapper"
            and not self.pipeline
        )

    @property
    def has_modeled_rounding(self):
        """Whether each batch ends in the all-reduce that `RoundedExchange` imitates."""
        if self.compression not in ("fp16", "bf16", "int8") or self.sync or self.pipeline:
            return False
        if self.accumulation and not self.elastic:
            return False
        if self.sharding:
            # Sharding reorders the bucket, which changes the scales of int8.
            return "hosts" in self.sharding and self.compression != "int8" and not self.elastic
        return True

    @property
    def oracle(self):
        """Only the features that define the result: one process, unless ranks take steps of their
        own.
        """
        optimizer = "SGD" if self.optimizer == "DGC" else self.optimizer
        plain = FeatureSet(
            optimizer=optimizer, accumulation=self.accumulation, clips=self.clips, ema=self.ema
        )
        if self.optimizer == "KFAC" and self.has_modeled_rounding:
            ranks_per_host = self.ranks // 2
            rounding = Rounding(
                self.compression,
                hosts=self.ranks // ranks_per_host,
                elastic=self.elastic,
                failing_batch=self.steps_per_execution,
            )
            return plain._replace(rounding=rounding)
        if self.sync or self.is_asynchronous:  # a checkpoint ends a round, and flushes a pipeline
            plain = plain._replace(checkpoints=self.checkpoints and "saved")
        if self.is_asynchronous:
            schedule = self.pipeline.split()[0]
            plain = plain._replace(
                pipeline=schedule,
                async_microbatches=self.async_microbatches,
                rollback=self.rollback,
            )
        # Each of two hosts has one pipeline, which counts as one rank.
        if self.sync and "ranks" in self.pipeline:
            return plain._replace(ranks=2, launcher="mpi", sync=self.sync)
        return (
            plain._replace(ranks=self.ranks, launcher="mpi", sync=self.sync) if self.sync else plain
        )

    @property
    def conflicts(self):
        """The rows of the compatibility table that apply."""
        uses = {
            "ASYNC_PIPELINE": self.is_asynchronous,
            "BACKGROUND_SYNC": self.sync in ("fragments", "stale"),
            "CUSTOM_STEP": self.custom_step,
            "EAGER": self.eager,
            "ELASTIC": self.elastic,
            "FEDERATED": self.sync == "proximal",
            "FP16": self.compression == "fp16",
            "GLOBAL_CLIPPING": self.clips,
            "GLOBAL_SHARDING": self.sharding == "optimizer",
            "HOROVOD": self.launcher == "horovod",
            "LOCAL_PIPELINE": self.pipeline and "ranks" not in self.pipeline,
            "LOCAL_WEIGHTS": self.sync not in ("", "stale"),
            "LOSS_SCALING": self.precision,
            "NATIVE_ALL_REDUCE": self.algorithm == "engine",
            "ORDERED_BACKEND": self.launcher != "horovod",
            "PER_STEP_CALLBACK": self.rollback,
            "PIPELINE": self.pipeline,
            "PIPELINE_OVER_RANKS": "ranks" in self.pipeline,
            "POWER_SGD": self.compression == "powersgd",
            "RANK_CLIENTS": self.sync == "proximal",
            "RANK_SYNC": self.sync not in ("", "hosts"),
            "SEVERAL_DEVICES": self.devices > 1,
            "SHARDING": "optimizer" in self.sharding,
            "STALE_GRADIENTS": self.sync == "stale",
            "SYNC": self.sync,
            "WEIGHT_PREDICTION": "spectrain" in self.pipeline,
            "WEIGHT_SHARDING": "weights" in self.sharding,
            self.optimizer: True,
        }
        return [row for row in CONFLICTS if all(uses.get(feature.name) for feature in row.features)]

    @property
    def tolerance(self):
        """Of each weight's change, relative to its norm: a few times the rounding error of the
        coarsest number format.
        """
        rounding = {"fp16": 2e-3, "bf16": 2e-2, "int8": 4e-2}.get(self.compression, 2e-4)
        return rounding + (1e-2 if self.precision == "float16" else 0)


CHOICES = {
    "devices": [2],
    "elastic": [True],
    "xla": [True],
    "eager": [True],
    "sharding": [
        "optimizer",
        "weights",
        "optimizer",
        "weights",
        "optimizer within hosts",
        "weights within hosts",
    ],
    "compression": ["fp16", "bf16", "int8", "powersgd"],
    "algorithm": ["engine", "binary_blocks"],
    "sync": list(SYNCS),
    "pipeline": [
        "gpipe",
        "spectrain",
        "1f1b over ranks",
        "spectrain over ranks",
        "stash",
        "stash over ranks",
    ],
    "optimizer": ["DGC", "DGC", "LARS", "KFAC"],
    "accumulation": ["wrapper", "argument"],
    "clips": [True],
    "ema": [True],
    "precision": ["loss scaling", "float16"],
    "steps_per_execution": [2],
    "custom_step": [True],
    "checkpoints": ["resumed"],
    "rollback": [True],
}
ODDS = {
    "eager": 0.3,
    "sharding": 3,
    "compression": 2,
    "pipeline": 1.5,
    "xla": 1.5,
    "accumulation": 1.5,
}


def draw(rng):
    """A set of two to five features, on a layout where each of them does something."""
    odds = np.array([ODDS.get(name, 1.0) for name in CHOICES])
    names = rng.choice(list(CHOICES), rng.integers(2, 6), replace=False, p=odds / odds.sum())
    drawn = FeatureSet(**{name: CHOICES[name][rng.integers(len(CHOICES[name]))] for name in names})
    launcher = ["mpi", "mpi", "tensorflow", "horovod"][
        rng.integers(3 if drawn.algorithm == "binary_blocks" else 4)
    ]
    replicates_stages = "ranks" in drawn.pipeline and (
        drawn.sync or drawn.sharding or drawn.compression or drawn.optimizer == "DGC"
    )
    ranks = (
        4
        if replicates_stages or "hosts" in drawn.sharding or drawn.sync == "hosts"
        else 3
        if drawn.loses_a_rank
        else 2
    )
    # DGC clips each rank's gradient, and neither has these arguments of Keras.
    if drawn.optimizer in ("DGC", "KFAC"):
        drawn = drawn._replace(
            clips=False, ema=False, accumulation=drawn.accumulation and "wrapper"
        )
    return drawn._replace(
        ranks=ranks,
        launcher="tensorflow" if drawn.elastic else launcher,
        # Several pipelines would each split their own shard, unlike the oracle.
        async_microbatches=3
        if drawn.is_asynchronous and "ranks" in drawn.pipeline and ranks == 2
        else 1,
        devices=1 if drawn.pipeline else drawn.devices,
        xla=drawn.xla and not drawn.eager,
    )


class Custom(keras.Sequential):
    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean((self(x, training=True) - y) ** 2)
            scaled = self.optimizer.scale_loss(loss)
        self.optimizer.apply_gradients(
            zip(tape.gradient(scaled, self.trainable_weights), self.trainable_weights, strict=True)
        )
        return {"loss": loss}


def gradients_by_hand(x, y, weights, num_labels):
    """Returns the share of some samples in the gradients of `model_of`'s mean squared error."""
    first, second, second_bias, third, third_bias = weights
    projected = x @ first
    hidden = np.tanh(projected @ second + second_bias)
    output_gradient = 2 * (hidden @ third + third_bias - y) / num_labels
    hidden_gradient = (output_gradient @ third.T) * (1 - hidden**2)
    return [
        x.T @ (hidden_gradient @ second.T),
        projected.T @ hidden_gradient,
        hidden_gradient.sum(0),
        hidden.T @ output_gradient,
        output_gradient.sum(0),
    ]


class Rounded(keras.Sequential):
    """A model that applies the gradients which several hosts would get with compression."""

    def __init__(self, layers, rounding):
        super().__init__(layers)
        self.exchange = RoundedExchange(rounding)

    def rounded_gradients(self, x, y, *weights):
        shards = np.array_split(np.arange(len(x)), self.exchange.hosts)
        return self.exchange.all_reduce(
            [gradients_by_hand(x[shard], y[shard], weights, y.size) for shard in shards]
        )

    def train_step(self, data):
        x, y = data
        weights = self.trainable_weights
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean((self(x, training=True) - y) ** 2)
        # K-FAC takes its factors from this backward pass; they are never compressed.
        tape.gradient(loss, weights)

        values = [tf.convert_to_tensor(weight) for weight in weights]
        gradients = tf.numpy_function(
            self.rounded_gradients, [x, y, *values], [tf.float32] * len(weights)
        )
        for gradient, weight in zip(gradients, weights, strict=True):
            gradient.set_shape(weight.shape)
        self.optimizer.apply_gradients(zip(gradients, weights, strict=True))
        return {"loss": loss}


class Interrupted(Exception):
    pass


def interrupt():
    raise Interrupted


def before_batch(epoch, batch, action):
    epochs = []
    return keras.callbacks.LambdaCallback(
        on_epoch_begin=lambda index, logs: epochs.append(index),
        on_train_batch_begin=lambda index, logs: (epochs[-1], index) >= (epoch, batch) and action(),
    )


def strategy_of(features):
    if features.ranks == 1:
        return tf.distribute.get_strategy()
    pipelined = 2 if "ranks" in features.pipeline else bool(features.pipeline)
    what, _, within = features.sharding.partition(" within ")
    if features.loses_a_rank and features.oracle.rounding:
        # Ranks name their hosts again after a loss, and on one host they would round differently.
        # An elastic set has its processes to itself, so this need not be undone.
        place_ranks(pytest.MonkeyPatch(), per_host=features.ranks // 2)
    runs_on_shards = bool(features.sync) or features.optimizer == "KFAC"
    with pytest.MonkeyPatch.context() as monkeypatch:
        place_ranks(monkeypatch, per_host=features.ranks // 2)  # compression is between hosts
        return tfdist.HierarchicalStrategy(
            ["CPU:0", "CPU:1"][: 2 if pipelined is True else features.devices],
            fusion_bytes=2**20,  # which makes both large weights large enough to shard
            compression=features.compression or None,
            algorithm=features.algorithm,
            pipelined=pipelined,
            sync=SYNCS[features.sync]() if features.sync else None,
            elastic=features.elastic,
            loss_reduction="mean" if features.custom_step and runs_on_shards else "auto",
            **({f"shard_{what}": within or True} if what else {}),
        )


def optimizer_of(features):
    arguments = {"global_clipnorm": 0.5} if features.clips else {}
    arguments |= {"use_ema": True, "ema_momentum": 0.5} if features.ema else {}
    arguments |= {"gradient_accumulation_steps": 2} if features.accumulation == "argument" else {}
    optimizer = {
        "Adam": lambda: keras.optimizers.Adam(0.003, epsilon=1e-2, **arguments),
        "SGD": lambda: keras.optimizers.SGD(0.01, 0.9),
        "DGC": lambda: optimizers.DGC(0.01, 0.9, sparsity=0.8, rampup=(), momentum_masking=False),
        "LARS": lambda: optimizers.LARS(0.01, trust_coefficient=0.1, **arguments),
        "KFAC": lambda: optimizers.KFAC(
            0.003, damping=0.3, factor_update_steps=1, inverse_update_steps=2
        ),
    }[features.optimizer]()
    if features.accumulation == "wrapper":
        optimizer = optimizers.GradientAccumulation(optimizer, 2)
    return (
        LossScaleOptimizer(optimizer, initial_scale=16.0, dynamic_growth_steps=3)
        if features.precision
        else optimizer
    )


def model_of(features):
    """The compiled model, and its initial weights."""
    dtype = "mixed_float16" if features.precision == "float16" else None
    layers = [
        keras.Input((INPUTS,)),
        dense(64, 1, use_bias=False, dtype=dtype),
        dense(96, 2, activation="tanh", dtype=dtype),
        dense(2, 3),
    ]
    if features.rounding:
        model = Rounded(layers, features.rounding)
    elif features.custom_step:
        model = Custom(layers)
    else:
        model = keras.Sequential(layers)
    initial = model.get_weights()
    if features.pipeline:
        schedule = features.pipeline.split()[0]
        arguments = (
            {"async_microbatches": features.async_microbatches} if features.is_asynchronous else {}
        )
        model = PipelineModel(
            model, None, schedule, 2 if schedule == "1f1b" else 1, [1, 2], **arguments
        )
    how = {
        "jit_compile": features.xla,
        "run_eagerly": features.eager,
        "steps_per_execution": features.steps_per_execution,
    }
    model.compile(optimizer_of(features), "mse", **how)
    return model, initial


def train(features, folder):
    """How each weight has changed. The last batch of an epoch does not divide evenly."""
    codes = np.random.default_rng(this_rank() if features.sync == "proximal" else 0).normal(
        size=(SAMPLES, 2)
    )
    x = codes @ np.random.default_rng(9).normal(size=(2, INPUTS)) * (np.arange(INPUTS) % 8 == 0)
    strategy = strategy_of(features)
    for is_interrupted in [True, False] if features.checkpoints == "resumed" else [False]:
        fit_callbacks = (
            [callbacks.CheckpointAndResume(folder, every_steps=2, restore_history=False)]
            if features.checkpoints
            else []
        )
        fit_callbacks += (
            [callbacks.RollbackOnDivergence(every_steps=2)] if features.rollback else []
        )
        fit_callbacks += [before_batch(1, 2, interrupt)] if is_interrupted else []
        if features.loses_a_rank:
            fit_callbacks.append(
                before_batch(
                    0, 1, lambda: this_rank() == 1 and os.kill(os.getpid(), signal.SIGKILL)
                )
            )
        with strategy.scope():
            model, initial = model_of(features)
        with pytest.raises(Interrupted) if is_interrupted else contextlib.nullcontext():
            model.fit(
                x.astype("float32"),
                np.sin(codes).astype("float32"),
                BATCH,
                EPOCHS,
                0,
                fit_callbacks,
                shuffle=False,
            )
    assert features.checkpoints != "resumed" or model.history.epoch == [1]
    trained = model.model if features.pipeline else model
    return [after - before for after, before in zip(trained.get_weights(), initial, strict=True)]
