"""Steps that draw seeded random numbers. Run this with a release to print what it draws."""

import json

import keras
import numpy as np
import tensorflow as tf

import tfdist

BATCH = 6


def noise(x, **options):
    return tf.random.normal(tf.shape(x), **options)


class Noisy(keras.Model):
    def __init__(self):
        super().__init__()
        self.kernel = self.add_weight(name="kernel", shape=(1,), initializer="ones")
        self.normalize = keras.layers.BatchNormalization()
        self.synchronize = keras.layers.BatchNormalization(synchronized=True)
        self.dropout = keras.layers.Dropout(0.5)
        self.tracker = keras.metrics.Mean()

    def call(self, x):
        return self.dropout(self.synchronize(self.normalize(x)))

    def train_step(self, x):
        draws = {"first": noise(x), "own seed": noise(x, seed=1)}
        draws["uniform"] = tf.random.uniform(tf.shape(x))
        draws["dropout"] = self.dropout(tf.exp(x), training=True)
        draws["branch"] = tf.cond(self.kernel[0] > 0, lambda: x * noise(x), lambda: x)
        self.normalize(x, training=True)
        self.tracker.update_state(x)
        draws["after statistics"] = noise(x)
        self.synchronize(x, training=True)
        draws["after an all-reduce"] = noise(x)
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(x * self.kernel)
        self.optimizer.apply_gradients([(tape.gradient(loss, self.kernel), self.kernel)])
        draws["after an update"] = noise(x)
        return {name: tf.reduce_mean(x * numbers) for name, numbers in draws.items()}


def draw(seed):
    """Returns a weighted mean of each draw, for two steps."""
    keras.utils.set_random_seed(seed)
    x = np.linspace(1, 2, BATCH, dtype="float32")[:, None]
    model = Noisy()
    model(x)
    model.compile("sgd", jit_compile=False)
    history = model.fit(x, batch_size=BATCH, epochs=2, shuffle=False, verbose=0).history
    return {name: [round(float(mean), 6) for mean in means] for name, means in history.items()}


if __name__ == "__main__":
    (cpu,) = tf.config.list_physical_devices("CPU")
    tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 3)
    tfdist.distribute()
    print(json.dumps([draw(0), draw(7)]))
