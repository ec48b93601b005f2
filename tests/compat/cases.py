"""The programs whose output is stored for each release.

They use only what 0.1.0 offered, so that every release runs them.

A case that a release has stored must not change: add another.
"""

import pathlib
from collections.abc import Callable
from typing import NamedTuple

import keras
import numpy as np
import tensorflow as tf

import tfdist

BATCH_SIZE = 8
EPOCHS = 4


def dataset(*, shuffled=False):
    """Four batches."""
    x = np.cos(np.arange(32 * 4) ** 2 * 0.37).reshape(32, 4).astype("float32")
    samples = tf.data.Dataset.from_tensor_slices((x, x[:, :2] * x[:, 2:]))
    return (samples.shuffle(32, seed=5) if shuffled else samples).batch(BATCH_SIZE)


def wave(shape, phase):
    """Values that depend on no random generator."""
    return (
        (0.4 * np.sin(phase + 2.1 * np.arange(np.prod(shape, dtype=int))))
        .reshape(shape)
        .astype("float32")
    )


def network(*middle, dtype="float32", kind=keras.Model):
    x = inputs = keras.Input((4,))
    for layer in (
        keras.layers.Dense(6, "tanh", dtype=dtype, name="first"),
        *middle,
        keras.layers.Dense(2, dtype=dtype, name="last"),
    ):
        x = layer(x)
    model = kind(inputs, x)
    for phase, weight in enumerate(model.trainable_weights):
        weight.assign(tf.cast(wave(tuple(weight.shape), phase), weight.dtype))
    return model


def compiled(model, optimizer):
    model.compile(optimizer, "mse", metrics=["mae"])
    return model


def weights_of(model):
    return [float(number) for weight in model.get_weights() for number in weight.ravel()]


def sgd():
    return keras.optimizers.SGD(0.05, momentum=0.9)


def dgc():
    return tfdist.optimizers.DGC(0.05, sparsity=0.7, rampup=(0.5,), rampup_steps=2, dense_below=8)


def rmsprop_to_sgd():
    optimizer = tfdist.optimizers.RMSpropToSGD(0.05, rmsprop_rate=0.01)
    optimizer.sgd_share.assign(0.25)
    return optimizer


def pipeline():
    return compiled(
        tfdist.pipeline.PipelineModel(network(), ["CPU:0", "CPU:0"], "gpipe", balance="parameters"),
        sgd(),
    )


# Models saved by Keras ----------------------------------------------------------------------------

OPTIMIZERS = {
    "lars": lambda: tfdist.optimizers.LARS(0.1, trust_coefficient=0.2),
    "dgc": dgc,
    "rmsprop_to_sgd": rmsprop_to_sgd,
    "global_clip": lambda: tfdist.optimizers.GlobalClip(sgd(), global_clipnorm=0.3),
    "accumulation": lambda: tfdist.optimizers.GradientAccumulation(rmsprop_to_sgd(), 2),
    "blend": lambda: tfdist.optimizers.Blend(rmsprop_to_sgd(), keras.optimizers.Adam(0.01)),
    "loss_scale": lambda: tfdist.mixed_precision.LossScaleOptimizer(
        rmsprop_to_sgd(), initial_scale=2.0, dynamic_growth_steps=2
    ),
}


def saved_models():
    """Makers by name, of those that the installed release has."""
    makers = {
        name: lambda make=make: compiled(network(), make()) for name, make in OPTIMIZERS.items()
    } | {"pipeline": pipeline}
    if hasattr(tfdist.optimizers, "KFAC"):
        makers["kfac"] = lambda: compiled(
            network(), tfdist.optimizers.KFAC(factor_update_steps=1, inverse_update_steps=2)
        )
    return makers


def three_steps(model, name):
    """An odd number, so that accumulated gradients are pending.

    Where an optimizer needs no forward pass, nothing is traced.
    """
    if name not in OPTIMIZERS:
        model.fit(dataset().take(3), shuffle=False, verbose=0)
        return
    for step in range(3):
        weights = model.trainable_weights
        model.optimizer.apply_gradients(
            [(tf.constant(wave(tuple(weight.shape), step)), weight) for weight in weights]
        )


# Checkpoints --------------------------------------------------------------------------------------


class Counter(keras.callbacks.Callback):
    """A user's callback with state.

    It also logs a number that never improves, so that whatever monitors it is counting.
    """

    steps = 0

    def on_train_batch_end(self, batch, logs=None):
        self.steps += 1

    def on_epoch_end(self, epoch, logs=None):
        logs["flat_loss"] = 1.0

    def get_state(self):
        return {"steps": self.steps}

    def set_state(self, state):
        self.steps = state["steps"]


def accumulating_ramp():
    return tfdist.callbacks.BatchSizeRamp(
        "plateau", method="accumulate", patience=2, monitor="flat_loss"
    )


def every_callback(folder):
    ours = tfdist.callbacks
    return [
        Counter(),
        ours.LearningRateScaling(BATCH_SIZE // 2),
        ours.LearningRateWarmup(3),
        ours.CosineAnnealing(8),
        ours.PolynomialDecay(8, 1, 0.5),
        ours.StepDecay({1: 0.8}),
        ours.CyclicalLearningRate(0.5),
        ours.NoiseScaleMonitor(0.9),
        accumulating_ramp(),
        ours.OptimizerRestart(monitor="flat_loss", patience=2),
        ours.OptimizerHandover(2, 2),
        ours.GradientNoise(1e-4),
        ours.RollbackOnDivergence(threshold=100.0, skip_batches=True, rate_factor=0.5),
        ours.StepTime(),
        keras.callbacks.EarlyStopping("flat_loss", patience=9, mode="min"),
        keras.callbacks.ReduceLROnPlateau("flat_loss", factor=0.5, patience=2, mode="min"),
        ours.TrainingReport(folder / "report"),
    ]


class TwoOptimizers(keras.Model):
    """The last layer takes a second step, by an optimizer that `compile` knows nothing of."""

    def train_step(self, batch):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(self(batch[0]) - batch[1]))
        pairs = list(zip(tape.gradient(loss, self.trainable_weights), self.trainable_weights))
        self.optimizer.apply_gradients(pairs)
        self.second.apply_gradients(pairs[-2:])
        return {"batches": tf.ones([])}  # Keras 3.15 fails on a step without logs


def with_two_optimizers():
    model = network(kind=TwoOptimizers)
    model.compile(sgd())
    model.second = sgd()
    return model


def with_other_state():
    """Has non-trainable weights, a random layer, and a weight whose name has a counter of
    Keras's.
    """

    class Shift(keras.layers.Layer):
        def build(self, shape):
            self.shift = self.add_weight(name="variable_7", shape=(shape[-1],), initializer="zeros")

        def call(self, x):
            return x + self.shift

    # The noise is too weak to matter: 1.0.0 changed what each replica draws.
    return compiled(
        network(
            Shift(), keras.layers.BatchNormalization(), keras.layers.GaussianNoise(1e-12, seed=1)
        ),
        dgc(),
    )


class Training(NamedTuple):
    """A `fit` with `CheckpointAndResume` that is interrupted before the step `stop`, an epoch and a
    batch; or is not, if None.
    """

    ranks: int
    model: Callable
    stop: tuple[int, int] | None
    every_steps: int | None = None
    callbacks: Callable = lambda folder: []
    shuffled: bool = False


TRAININGS = {
    "callbacks": Training(
        2,
        lambda: compiled(
            network(),
            tfdist.optimizers.GradientAccumulation(
                tfdist.optimizers.Blend(keras.optimizers.Adam(0.01), sgd()), 1
            ),
        ),
        (2, 3),
        every_steps=2,
        callbacks=every_callback,
    ),
    "dgc": Training(2, with_other_state, (1, 3), every_steps=2, shuffled=True),
    "rmsprop_to_sgd": Training(
        1,
        lambda: compiled(network(), tfdist.mixed_precision.LossScaleOptimizer(rmsprop_to_sgd())),
        (2, 1),
        shuffled=True,
    ),
    "two_optimizers": Training(1, with_two_optimizers, (2, 1)),
    "pipeline": Training(1, pipeline, (2, 1)),
    "bfloat16": Training(1, lambda: compiled(network(dtype="bfloat16"), sgd()), None),
}


def train(name, strategy, folder: pathlib.Path, *, interrupt=False):
    """Starts or resumes a training.

    Returns its outcome as plain values, or None if it was interrupted.
    """
    case = TRAININGS[name]
    steps = []
    # Without it, several ranks of 0.1.0 shuffle in another order at each launch.
    keras.utils.set_random_seed(0)
    with strategy.scope():
        model = case.model()

    def begin_step(batch, logs):
        steps.append((epochs[-1], batch))
        if interrupt and steps[-1] == case.stop:
            raise InterruptedError

    epochs = []
    callbacks = case.callbacks(folder)
    follow = keras.callbacks.LambdaCallback(
        on_epoch_begin=lambda epoch, logs: epochs.append(epoch),
        on_train_batch_begin=begin_step,
        get_state=dict,  # so that `steps` has only those of this start
        set_state=lambda state: None,
    )
    resume = tfdist.callbacks.CheckpointAndResume(folder, keep=1, every_steps=case.every_steps)
    resume.restore_history = False  # the first releases, which run this too, have no such argument
    data = dataset(shuffled=case.shuffled)
    try:
        history = model.fit(
            data, epochs=EPOCHS, shuffle=False, verbose=0, callbacks=[resume, *callbacks, follow]
        ).history
    except InterruptedError:
        return None
    logs = {
        key: [float(value) for value in values]
        for key, values in history.items()
        if key not in ("step_time_s", "batches")
    }
    return {
        "steps": len(steps),
        "weights": weights_of(model),
        "logs": logs,
        "callbacks": {type(callback).__name__: _state(callback) for callback in callbacks},
    }


def _state(callback):
    if isinstance(callback, tfdist.callbacks.TrainingReport):  # its other numbers are times
        return [[row["epoch"], row["loss"]] for row in callback.get_state()["rows"]]
    if hasattr(callback, "wait"):  # one of Keras's
        return {"wait": callback.wait, "best": float(callback.best)}
    return getattr(callback, "get_state", dict)()
