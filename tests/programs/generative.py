"""Adversarial networks, autoencoders, diffusion and normalizing flows."""

import keras
import numpy as np
import tensorflow as tf
from keras import layers, ops

from tests.programs.common import (
    BATCH,
    batches,
    CLASSES,
    conv_encoder,
    fit,
    FULL_SAMPLES,
    IMAGE,
    labeled_images,
    minimize,
    mlp,
    normal,
    SAMPLES,
    Trainer,
)

LATENT = 4


def conv_decoder(inputs):
    return keras.Sequential(
        [
            keras.Input((inputs,)),
            layers.Dense(32, "tanh"),
            layers.Reshape((4, 4, 2)),
            layers.Conv2DTranspose(2, 3, strides=2, padding="same"),
        ]
    )


class WGAN(Trainer):
    """A GAN whose critic is updated twice a step, with a gradient penalty."""

    def __init__(self):
        super().__init__("critic_loss", "generator_loss")
        self.critic = conv_encoder(1, use_bias=False)
        self.generator = conv_decoder(LATENT)
        self.other_optimizers = [keras.optimizers.Adam()]

    def gradient_penalty(self, real, fake):
        mixed = real + tf.random.uniform((tf.shape(real)[0], 1, 1, 1)) * (fake - real)
        with tf.GradientTape() as tape:
            tape.watch(mixed)
            scores = self.critic(mixed)
        norms = tf.sqrt(tf.reduce_sum(tf.square(tape.gradient(scores, mixed)), axis=[1, 2, 3]))
        return tf.reduce_mean((norms - 1) ** 2)

    def train_step(self, real):
        shape = (tf.shape(real)[0], LATENT)
        for _ in range(2):
            with tf.GradientTape() as tape:
                fake = self.generator(tf.random.normal(shape))
                critic_loss = tf.reduce_mean(self.critic(fake)) - tf.reduce_mean(self.critic(real))
                critic_loss += 10 * self.gradient_penalty(real, fake)
            minimize(self.other_optimizers[0], tape, critic_loss, self.critic.trainable_weights)

        with tf.GradientTape() as tape:
            loss = -tf.reduce_mean(self.critic(self.generator(tf.random.normal(shape))))
        minimize(self.optimizer, tape, loss, self.generator.trainable_weights)
        return self.track(critic_loss, loss)


def wgan_gp():
    # Draws of `tf.random` equal those of one process only if all batches have one size.
    return fit(WGAN(), normal(FULL_SAMPLES, *IMAGE), batch_size=BATCH)


class ConditionalGAN(Trainer):
    def __init__(self):
        super().__init__("critic_loss", "generator_loss")
        self.critic = conv_encoder(1, shape=(8, 8, 2 + CLASSES))
        self.generator = conv_decoder(LATENT + CLASSES)
        self.seeds = keras.random.SeedGenerator(1)
        self.other_optimizers = [keras.optimizers.Adam()]

    def generate(self, classes, planes):
        noise = keras.random.normal((ops.shape(classes)[0], LATENT), seed=self.seeds)
        return ops.concatenate([self.generator(ops.concatenate([noise, classes], 1)), planes], -1)

    def train_step(self, data):
        images, labels = data
        shape = (ops.shape(images)[0], 1)
        classes = ops.one_hot(labels, CLASSES)
        planes = ops.reshape(ops.repeat(classes[:, :, None, None], 64), (-1, 8, 8, CLASSES))
        real = ops.concatenate([images, planes], -1)
        combined = ops.concatenate([self.generate(classes, planes), real], 0)
        targets = ops.concatenate([ops.ones(shape), ops.zeros(shape)], 0)
        with tf.GradientTape() as tape:
            critic_loss = self.loss(targets, self.critic(combined))
        minimize(self.other_optimizers[0], tape, critic_loss, self.critic.trainable_weights)

        with tf.GradientTape() as tape:
            loss = self.loss(ops.zeros(shape), self.critic(self.generate(classes, planes)))
        minimize(self.optimizer, tape, loss, self.generator.trainable_weights)
        return self.track(critic_loss, loss)


def conditional_gan():
    loss = keras.losses.BinaryCrossentropy(from_logits=True)
    return fit(ConditionalGAN(), labeled_images(), loss=loss)


def image_translator():
    images = keras.Input(IMAGE)
    x = ops.pad(images, ((0, 0), (1, 1), (1, 1), (0, 0)), mode="reflect")
    x = layers.GroupNormalization(groups=-1)(layers.Conv2D(2, 3, use_bias=False)(x))
    return keras.Model(images, ops.tanh(x))


class CycleGAN(Trainer):
    """Four networks with an optimizer each, trained from one persistent tape."""

    def __init__(self):
        super().__init__("forward_loss", "backward_loss", "y_critic_loss", "x_critic_loss")
        self.generators = [image_translator(), image_translator()]
        self.critics = [conv_encoder(1), conv_encoder(1)]
        self.other_optimizers = [keras.optimizers.Adam() for _ in range(3)]

    def train_step(self, domains):
        generator_losses = []
        critic_losses = []
        with tf.GradientTape(persistent=True) as tape:
            for source, target in ((0, 1), (1, 0)):
                fake = self.generators[source](domains[source])
                cycle_loss = ops.mean(ops.abs(self.generators[target](fake) - domains[source]))
                fake_scores = self.critics[source](fake)
                real_scores = self.critics[source](domains[target])
                generator_losses.append(ops.mean((fake_scores - 1) ** 2) + 10 * cycle_loss)
                critic_losses.append(ops.mean(fake_scores**2) + ops.mean((real_scores - 1) ** 2))

        losses = generator_losses + critic_losses
        optimizers = [self.optimizer, *self.other_optimizers]
        for optimizer, loss, network in zip(optimizers, losses, [*self.generators, *self.critics]):
            minimize(optimizer, tape, loss, network.trainable_weights)
        return self.track(*losses)


def cyclegan():
    """Trains on two unpaired domains, whose last batches differ in size."""
    domains = [batches(normal(samples, *IMAGE)) for samples in (SAMPLES, FULL_SAMPLES)]
    return fit(CycleGAN(), tf.data.Dataset.zip(*domains))


class VAE(Trainer):
    def __init__(self):
        super().__init__("loss", "kl_loss")
        self.encoder = conv_encoder(2 * LATENT)
        self.decoder = conv_decoder(LATENT)
        self.seeds = keras.random.SeedGenerator(1)

    def train_step(self, images):
        with tf.GradientTape() as tape:
            mean, log_variance = ops.split(self.encoder(images), 2, axis=1)
            noise = keras.random.normal(ops.shape(mean), seed=self.seeds)
            decoded = self.decoder(mean + ops.exp(log_variance / 2) * noise)
            errors = keras.losses.mean_squared_error(images, decoded)
            divergence = (ops.square(mean) + ops.exp(log_variance) - log_variance - 1) / 2
            kl_loss = ops.mean(ops.sum(divergence, axis=1))
            loss = ops.mean(ops.sum(errors, axis=(1, 2))) + kl_loss
        minimize(self.optimizer, tape, loss, self.trainable_weights)
        return self.track(loss, kl_loss)


def vae():
    return fit(VAE(), normal(SAMPLES, *IMAGE), batch_size=BATCH)


class VectorQuantizer(layers.Layer):
    def build(self, shape):
        self.codebook = self.add_weight(shape=(LATENT, 6), name="codebook")

    def call(self, x):
        vectors = tf.reshape(x, (-1, LATENT))
        distances = tf.reduce_sum(self.codebook**2, 0) - 2 * tf.matmul(vectors, self.codebook)
        codes = tf.one_hot(tf.argmin(distances, axis=1), 6)
        quantized = tf.reshape(tf.matmul(codes, self.codebook, transpose_b=True), tf.shape(x))
        self.add_loss(0.25 * tf.reduce_mean((tf.stop_gradient(quantized) - x) ** 2))
        self.add_loss(tf.reduce_mean((quantized - tf.stop_gradient(x)) ** 2))
        return x + tf.stop_gradient(quantized - x)


class VQVAE(Trainer):
    def __init__(self):
        super().__init__("loss")
        images = keras.Input(IMAGE)
        x = VectorQuantizer()(layers.Conv2D(LATENT, 2, strides=2)(images))
        self.network = keras.Model(images, layers.Conv2DTranspose(2, 2, strides=2)(x))

    def train_step(self, images):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean((images - self.network(images)) ** 2) + sum(self.network.losses)
        minimize(self.optimizer, tape, loss, self.trainable_weights)
        return self.track(loss)


def vq_vae():
    return fit(VQVAE(), normal(SAMPLES, *IMAGE), batch_size=BATCH)


class Diffusion(Trainer):
    """A denoiser with averaged weights, and noise of a constant batch size without a seed."""

    def __init__(self):
        super().__init__("noise_loss")
        images = keras.Input(IMAGE)
        variances = keras.Input((1, 1, 1))
        x = layers.Concatenate()([images, layers.UpSampling2D(8)(variances)])
        x = layers.BatchNormalization(center=False, scale=False)(x)
        x = layers.Conv2D(4, 3, padding="same", activation="swish")(x)
        self.network = keras.Model([images, variances], layers.Conv2D(2, 1)(x))
        self.average = keras.models.clone_model(self.network)

    def train_step(self, images):
        noise = keras.random.normal((BATCH, *IMAGE))
        angles = keras.random.uniform((BATCH, 1, 1, 1), 0.3, 1.5)
        noisy = ops.cos(angles) * images + ops.sin(angles) * noise
        with tf.GradientTape() as tape:
            loss = self.loss(noise, self.network([noisy, ops.sin(angles) ** 2], training=True))
        minimize(self.optimizer, tape, loss, self.network.trainable_weights)
        for weight, average in zip(self.network.weights, self.average.weights):
            average.assign(0.9 * average + 0.1 * weight)
        return self.track(loss)


def ddim():
    data = batches(normal(FULL_SAMPLES, *IMAGE), drop_remainder=True)
    return fit(Diffusion(), data, loss=keras.losses.mean_absolute_error)


class RealNVP(Trainer):
    def __init__(self):
        super().__init__("loss")
        self.couplings = [mlp(2, 4, "tanh"), mlp(2, 4, "tanh")]

    def train_step(self, x):
        log_determinant = tf.zeros(x.shape[0])
        with tf.GradientTape() as tape:
            for mask, coupling in zip(np.eye(2, dtype="float32"), self.couplings):
                scale, shift = tf.split(coupling(x * mask), 2, axis=1)
                x = x * mask + (x - shift) * tf.exp(-scale) * (1 - mask)
                log_determinant -= tf.reduce_sum(scale * (1 - mask), axis=1)
            loss = tf.reduce_mean(tf.reduce_sum(x**2, axis=1) / 2 - log_determinant)
        minimize(self.optimizer, tape, loss, self.trainable_weights)
        return self.track(loss)


def real_nvp():
    return fit(RealNVP(), batches(normal(FULL_SAMPLES, 2), drop_remainder=True))


PROGRAMS = [wgan_gp, conditional_gan, cyclegan, vae, vq_vae, ddim, real_nvp]
