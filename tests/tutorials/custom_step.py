"""A `train_step` and a `test_step` with weights of rows and metrics of one's own (keras.io,
"Customizing what happens in fit").
"""

import keras
import numpy as np
import tensorflow as tf


class CustomModel(keras.Model):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.loss_tracker = keras.metrics.Mean(name="loss")
        self.mae_metric = keras.metrics.MeanAbsoluteError(name="mae")
        self.loss_fn = keras.losses.MeanSquaredError()

    def train_step(self, data):
        x, y, sample_weight = data
        with tf.GradientTape() as tape:
            y_pred = self(x, training=True)
            loss = self.loss_fn(y, y_pred, sample_weight=sample_weight)
        gradients = tape.gradient(loss, self.trainable_variables)
        self.optimizer.apply_gradients(zip(gradients, self.trainable_variables, strict=True))
        self.loss_tracker.update_state(loss)
        self.mae_metric.update_state(y, y_pred)
        return {"loss": self.loss_tracker.result(), "mae": self.mae_metric.result()}

    def test_step(self, data):
        x, y = data
        self.mae_metric.update_state(y, self(x, training=False))
        return {"mae": self.mae_metric.result()}

    @property
    def metrics(self):
        return [self.loss_tracker, self.mae_metric]


def train(strategy):
    rng = np.random.default_rng(4)
    x = rng.normal(size=(48, 5)).astype("float32")
    weights = rng.uniform(size=48).astype("float32")
    y = x.sum(1, keepdims=True)
    with strategy.scope():
        inputs = keras.Input((5,))
        outputs = keras.layers.Dense(1, kernel_initializer=keras.initializers.GlorotUniform(1))(
            inputs
        )
        model = CustomModel(inputs, outputs)
        model.compile(optimizer=keras.optimizers.RMSprop(0.02))
    history = model.fit(
        x, y, sample_weight=weights, batch_size=8, epochs=3, shuffle=False, verbose=0
    ).history
    return [
        history["loss"],
        history["mae"],
        model.evaluate(x, y, batch_size=8, verbose=0, return_dict=True)["mae"],
        model.get_weights(),
    ]
