"""Two deep models with custom steps, for first_step.py."""

import keras
import numpy as np
import tensorflow as tf
from keras import layers

IMAGE = (16, 16, 3)
WIDTH = 16
LATENT = 8


def residual_blocks(x, count):
    for _ in range(count):
        y = layers.Conv2D(WIDTH, 3, padding="same", activation="swish")(
            layers.BatchNormalization()(x)
        )
        x = layers.Add()([x, layers.Conv2D(WIDTH, 3, padding="same")(y)])
    return x


def unet():
    inputs = keras.Input(IMAGE)
    x = layers.Conv2D(WIDTH, 1)(inputs)
    skips = []
    for _ in range(3):
        skips.append(residual_blocks(x, 2))
        x = layers.AveragePooling2D(2)(skips[-1])
    x = residual_blocks(x, 2)
    for skip in reversed(skips):
        x = layers.Concatenate()([layers.UpSampling2D(interpolation="bilinear")(x), skip])
        x = residual_blocks(layers.Conv2D(WIDTH, 1)(x), 2)
    return keras.Model(inputs, layers.Conv2D(3, 1)(x))


class Diffusion(keras.Model):
    """Predicts the noise in images, and keeps a moving average of its weights."""

    def __init__(self):
        super().__init__()
        self.network = unet()
        self.average = keras.models.clone_model(self.network)

    def train_step(self, images):
        noise = tf.random.normal(tf.shape(images))
        angles = tf.random.uniform([tf.shape(images)[0], 1, 1, 1], 0, np.pi / 2)
        noisy = tf.cos(angles) * images + tf.sin(angles) * noise
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.abs(self.network(noisy, training=True) - noise))
        weights = self.network.trainable_weights
        self.optimizer.apply(tape.gradient(loss, weights), weights)
        for average, weight in zip(self.average.weights, self.network.weights, strict=True):
            average.assign(0.999 * average + 0.001 * weight)
        return {"error": loss}


class GAN(keras.Model):
    """A residual generator and discriminator, each with its own optimizer."""

    def __init__(self):
        super().__init__()
        latent = keras.Input((LATENT,))
        x = layers.Reshape(IMAGE)(layers.Dense(int(np.prod(IMAGE)))(latent))
        x = residual_blocks(layers.Conv2D(WIDTH, 1)(x), 6)
        self.generator = keras.Model(latent, layers.Conv2D(3, 1)(x))
        images = keras.Input(IMAGE)
        x = residual_blocks(layers.Conv2D(WIDTH, 1)(images), 6)
        self.discriminator = keras.Model(images, layers.Dense(1)(layers.Flatten()(x)))
        self.generator_optimizer = keras.optimizers.Adam()
        self.discriminator_optimizer = keras.optimizers.Adam()

    def train_step(self, images):
        latent = tf.random.normal([tf.shape(images)[0], LATENT])
        with tf.GradientTape(persistent=True) as tape:
            real = self.discriminator(images, training=True)
            fake = self.discriminator(self.generator(latent, training=True), training=True)
            d_loss = tf.reduce_mean(tf.nn.softplus(fake) + tf.nn.softplus(-real))
            g_loss = tf.reduce_mean(tf.nn.softplus(-fake))
        for optimizer, loss, network in (
            (self.discriminator_optimizer, d_loss, self.discriminator),
            (self.generator_optimizer, g_loss, self.generator),
        ):
            weights = network.trainable_weights
            optimizer.apply(tape.gradient(loss, weights), weights)
        return {"d_loss": d_loss, "g_loss": g_loss}


def fit(model):
    model.compile(keras.optimizers.AdamW())
    images = np.random.rand(16, *IMAGE).astype("float32")
    model.fit(tf.data.Dataset.from_tensor_slices(images).batch(8), shuffle=False, verbose=0)


def diffusion_unet():
    fit(Diffusion())


def residual_gan():
    fit(GAN())


PROGRAMS = [diffusion_unet, residual_gan]
