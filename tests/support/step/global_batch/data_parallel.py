"""A custom training loop that uses `tfdist.data_parallel`."""

import keras
import tensorflow as tf

import tfdist
from tests.support.steps import BATCH, X, Y
from tests.support.training import dense


def decorate(step):
    return tfdist.data_parallel(step) if tf.distribute.has_strategy() else step


def train(jit=False):
    class Trainer:
        def __init__(self):
            self.model = keras.Sequential([keras.Input((4,)), dense(2, 1)])
            self.optimizer = keras.optimizers.Adam(0.1)
            self.error = keras.metrics.MeanAbsoluteError()

        @decorate
        @tf.function(jit_compile=jit)
        def step(self, x, y, *, class_weights, offset, power=2):
            with tf.GradientTape() as tape:
                predictions = self.model(x) + offset
                loss = tf.reduce_mean(class_weights * (predictions - y) ** power)
                if loss > 3:
                    loss = tf.sqrt(loss)
            weights = self.model.trainable_weights
            self.optimizer.apply_gradients(zip(tape.gradient(loss, weights), weights, strict=True))
            self.error.update_state(y, predictions)
            return loss, {"predictions": predictions}

    results = []
    for trainer, samples in ((Trainer(), BATCH + 1), (Trainer(), BATCH)):
        for x, y in tf.data.Dataset.from_tensor_slices((X, Y)).take(samples).batch(BATCH):
            constants = {"class_weights": tf.constant([1.0, 2.0]), "offset": tf.ones((1, 2))}
            results += tf.nest.flatten(trainer.step(x, y, **constants))
        results += [trainer.error.result(), *trainer.model.weights, *trainer.optimizer.variables]
    return {index: value.numpy() for index, value in enumerate(results)}
