"""A student that learns from a teacher, by a loss of one's own (keras.io, "Knowledge
distillation").
"""

import keras
import numpy as np
import tensorflow as tf


def classifier(width, seed):
    return keras.Sequential(
        [
            keras.Input((6,)),
            keras.layers.Dense(
                width, activation="relu", kernel_initializer=keras.initializers.GlorotUniform(seed)
            ),
            keras.layers.Dense(3, kernel_initializer=keras.initializers.GlorotUniform(seed + 1)),
        ]
    )


class Distiller(keras.Model):
    def __init__(self, student, teacher):
        super().__init__()
        self.student = student
        self.teacher = teacher

    def train_step(self, data):
        x, y = data
        soft = tf.nn.softmax(self.teacher(x, training=False) / 3.0)
        with tf.GradientTape() as tape:
            logits = self.student(x, training=True)
            student_loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)(y, logits)
            distillation_loss = keras.losses.KLDivergence()(soft, tf.nn.softmax(logits / 3.0)) * 9.0
            loss = 0.1 * student_loss + 0.9 * distillation_loss
        gradients = tape.gradient(loss, self.student.trainable_variables)
        self.optimizer.apply_gradients(
            zip(gradients, self.student.trainable_variables, strict=True)
        )
        return {"student_loss": student_loss, "distillation_loss": distillation_loss}

    def call(self, x):
        return self.student(x)


def train(strategy):
    rng = np.random.default_rng(9)
    x = rng.normal(size=(40, 6)).astype("float32")
    y = rng.integers(0, 3, 40)
    with strategy.scope():
        distiller = Distiller(classifier(4, 1), classifier(12, 5))
        distiller.compile(optimizer=keras.optimizers.Adam(0.01))
    history = distiller.fit(x, y, batch_size=8, epochs=2, shuffle=False, verbose=0).history
    return [history["student_loss"], history["distillation_loss"], distiller.student.get_weights()]
