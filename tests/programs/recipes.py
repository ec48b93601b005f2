"""Training techniques that apply to any model."""

import keras
import tensorflow as tf
from keras import ops

from tests.programs.common import (
    CLASSES,
    conv_encoder,
    crossentropy,
    fit,
    labeled_images,
    Trainer,
)


class Distiller(keras.Model):
    def __init__(self):
        super().__init__()
        self.student = conv_encoder(CLASSES)
        self.teacher = conv_encoder(CLASSES, batch_norm=True)
        self.teacher.trainable = False

    def call(self, images):
        return self.student(images)

    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
        soft_targets = ops.softmax(self.teacher(x, training=False) / 3)
        divergence = keras.losses.KLDivergence()(soft_targets, ops.softmax(y_pred / 3))
        return 0.1 * ops.mean(crossentropy(y, y_pred)) + 0.9 * divergence * 3**2


def distillation():
    return fit(Distiller(), labeled_images(), metrics=["sparse_categorical_accuracy"])


class SharpnessAware(Trainer):
    """A step that takes its gradient after moving the weights along the normalized gradient."""

    def __init__(self):
        super().__init__("loss")
        self.network = conv_encoder(CLASSES)

    def loss_and_gradients(self, images, labels):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(crossentropy(labels, self.network(images)))
        return loss, tape.gradient(loss, self.trainable_weights)

    def train_step(self, data):
        loss, gradients = self.loss_and_gradients(*data)
        norm = tf.norm(tf.stack([tf.norm(gradient) for gradient in gradients]))
        offsets = [0.05 * gradient / norm for gradient in gradients]
        for weight, offset in zip(self.trainable_weights, offsets):
            weight.assign_add(offset)

        _, gradients = self.loss_and_gradients(*data)
        for weight, offset in zip(self.trainable_weights, offsets):
            weight.assign_sub(offset)
        self.optimizer.apply_gradients(zip(gradients, self.trainable_weights))
        return self.track(loss)


def sharpness_aware():
    return fit(SharpnessAware(), labeled_images())


class MixUp(keras.Model):
    """A classifier that blends each sample with its mirror in the batch before Keras's step."""

    def __init__(self):
        super().__init__()
        self.network = conv_encoder(CLASSES)
        self.seeds = keras.random.SeedGenerator(1)

    def call(self, images):
        return self.network(images)

    def train_step(self, data):
        images, labels = data
        blend = keras.random.uniform((ops.shape(images)[0], 1), seed=self.seeds)
        images += blend[:, :, None, None] * (images[::-1] - images)
        labels += blend * (labels[::-1] - labels)
        return super().train_step((images, labels))


def mixup():
    data = labeled_images().map(lambda x, y: (x, tf.one_hot(y, CLASSES)))
    return fit(MixUp(), data, loss=keras.losses.CategoricalCrossentropy(from_logits=True))


PROGRAMS = [distillation, sharpness_aware, mixup]
