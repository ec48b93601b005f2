"""Three pictures a row, near and far, through one network (keras.io, "Image similarity estimation
using a Siamese network").
"""

import keras
import numpy as np
import tensorflow as tf


class Siamese(keras.Model):
    def __init__(self, embedding, margin=0.5):
        super().__init__()
        self.embedding = embedding
        self.margin = margin
        self.loss_tracker = keras.metrics.Mean(name="loss")

    def call(self, inputs):
        anchor, positive, negative = (self.embedding(tensor) for tensor in inputs)
        return tf.reduce_sum((anchor - positive) ** 2, -1), tf.reduce_sum(
            (anchor - negative) ** 2, -1
        )

    def train_step(self, data):
        with tf.GradientTape() as tape:
            near, far = self(data)
            loss = tf.maximum(near - far + self.margin, 0.0)
        gradients = tape.gradient(loss, self.embedding.trainable_weights)
        self.optimizer.apply_gradients(
            zip(gradients, self.embedding.trainable_weights, strict=True)
        )
        self.loss_tracker.update_state(loss)
        return {"loss": self.loss_tracker.result()}

    @property
    def metrics(self):
        return [self.loss_tracker]


def train(strategy):
    rng = np.random.default_rng(10)
    rows = [rng.normal(size=(32, 6)).astype("float32") for _ in range(3)]
    dataset = tf.data.Dataset.zip(tuple(map(tf.data.Dataset.from_tensor_slices, rows))).batch(8)
    with strategy.scope():
        embedding = keras.Sequential(
            [
                keras.Input((6,)),
                keras.layers.Dense(4, kernel_initializer=keras.initializers.GlorotUniform(1)),
            ]
        )
        model = Siamese(embedding)
        model.compile(optimizer=keras.optimizers.SGD(0.01))
    return [model.fit(dataset, epochs=2, verbose=0).history["loss"], embedding.get_weights()]
