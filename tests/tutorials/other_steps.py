"""A loss beside its parts, a step as the guide to `fit` first has it, and a layer with a loss for
each row (keras.io).
"""

import keras
import numpy as np
import tensorflow as tf

KERAS_3 = not keras.__version__.startswith("2.")


def change(model, tape, loss):
    gradients = tape.gradient(loss, model.trainable_variables)
    model.optimizer.apply_gradients(zip(gradients, model.trainable_variables, strict=True))


class Parts(keras.Model):
    """Without `metrics` of its own."""

    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            outputs = self(x, training=True)
            distance = tf.reduce_mean((outputs - y) ** 2)
            size = tf.reduce_mean(outputs**2)
            loss = distance + 0.1 * size
        change(self, tape, loss)
        return {
            "loss": loss,
            "distance": distance,
            "size": size,
            "rate": self.optimizer.learning_rate,
        }


class OfTheGuide(keras.Model):
    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            y_pred = self(x, training=True)
            loss = self.compute_loss(y=y, y_pred=y_pred)
        change(self, tape, loss)
        for metric in self.metrics:
            metric.update_state(loss) if metric.name == "loss" else metric.update_state(y, y_pred)
        return {metric.name: metric.result() for metric in self.metrics}


class Endpoint(keras.layers.Layer):
    def build(self, shape):
        # As many rows as one of two replicas has.
        self.table = self.add_weight(shape=(4, 2), initializer="ones")

    def call(self, inputs):
        self.add_loss(0.03 * tf.square(self.table))
        self.add_loss(0.05 * tf.reduce_sum(tf.square(self.table), 1))
        # Of weights that are sampled.
        self.add_loss(0.02 * tf.square(self.table + tf.random.normal((4, 2), stddev=1e-9)))
        self.add_loss(0.1 * tf.reduce_sum(inputs**2, 1, keepdims=True))
        # One for each column.
        self.add_loss(0.01 * tf.reduce_mean(tf.concat([inputs, inputs**2, inputs**3], 1), 0))
        self.add_loss(0.02 * tf.concat([inputs**2, inputs], 1))  # several for each row
        return inputs


def train(strategy):
    rng = np.random.default_rng(4)
    x = rng.normal(size=(44, 5)).astype("float32")
    data = tf.data.Dataset.from_tensor_slices((x, x.sum(1, keepdims=True))).batch(8)
    results = []
    for cls, endpoint in (
        (Parts, None),
        *([(OfTheGuide, None), (keras.Model, Endpoint)] if KERAS_3 else []),
    ):
        with strategy.scope():
            inputs = keras.Input((5,))
            outputs = keras.layers.Dense(1, kernel_initializer=keras.initializers.GlorotUniform(1))(
                inputs
            )
            model = cls(inputs, outputs if endpoint is None else endpoint()(outputs))
            model.compile(
                keras.optimizers.SGD(0.02),
                **({} if cls is Parts else {"loss": "mse", "metrics": ["mae"]}),
            )
        history = model.fit(data, epochs=2, shuffle=False, verbose=0).history
        results += [*(history[name] for name in sorted(history)), model.get_weights()]
    return results
