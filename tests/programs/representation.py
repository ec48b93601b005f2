"""Self-supervised and semi-supervised programs, most of whose losses compare samples."""

import keras
import tensorflow as tf
from keras import layers, ops

from tests.programs.common import (
    BATCH,
    batches,
    CLASSES,
    conv_encoder,
    crossentropy,
    fit,
    FULL_SAMPLES,
    IMAGE,
    labeled_images,
    minimize,
    normal,
    padded_tokens,
    SAMPLES,
    Trainer,
)


def two_views(samples=SAMPLES, drop_remainder=False):
    images = normal(samples, *IMAGE)
    views = [images + 0.5 * normal(*images.shape) for _ in range(2)]
    return tf.data.Dataset.zip(*[batches(view, drop_remainder=drop_remainder) for view in views])


class SimCLR(Trainer):
    """Contrastive training on labeled and unlabeled images, with a linear probe."""

    def __init__(self):
        super().__init__("contrastive_loss", "probe_loss")
        self.augment = layers.GaussianNoise(0.8)
        self.encoder = conv_encoder(6)
        self.probe = keras.Sequential([keras.Input((6,)), layers.Dense(CLASSES)])
        self.other_optimizers = [keras.optimizers.Adam()]

    def train_step(self, data):
        unlabeled, (labeled, labels) = data
        images = ops.concatenate([unlabeled, labeled], axis=0)
        with tf.GradientTape() as tape:
            first = ops.normalize(self.encoder(self.augment(images, training=True)))
            second = ops.normalize(self.encoder(self.augment(images, training=True)))
            scores = first @ ops.transpose(second) / 0.1
            targets = ops.arange(ops.shape(first)[0])
            # The loss stays a vector, so the tape differentiates its sum.
            loss = crossentropy(targets, scores) + crossentropy(targets, ops.transpose(scores))
        minimize(self.optimizer, tape, loss, self.encoder.trainable_weights)

        with tf.GradientTape() as tape:
            probe_loss = ops.mean(crossentropy(labels, self.probe(self.encoder(labeled))))
        minimize(self.other_optimizers[0], tape, probe_loss, self.probe.trainable_weights)
        return self.track(loss, probe_loss)


def simclr():
    unlabeled = batches(normal(31, *IMAGE), size=12)
    return fit(SimCLR(), tf.data.Dataset.zip(unlabeled, labeled_images()))


class NNCLR(Trainer):
    """Contrastive training against nearest neighbors from a queue of earlier samples."""

    def __init__(self):
        super().__init__("loss")
        self.encoder = conv_encoder(6)
        initial = keras.utils.normalize(normal(20, 6))
        self.queue = keras.Variable(initial, trainable=False, name="queue")

    def train_step(self, views):
        batch_size = ops.shape(views[0])[0]
        with tf.GradientTape() as tape:
            first = ops.normalize(self.encoder(views[0]))
            second = ops.normalize(self.encoder(views[1]))
            nearest = ops.argmax(first @ ops.transpose(self.queue), axis=1)
            neighbors = first + ops.stop_gradient(ops.take(self.queue, nearest, axis=0) - first)
            scores = neighbors @ ops.transpose(second) / 0.1
            targets = ops.concatenate([ops.arange(batch_size)] * 2)
            loss = crossentropy(targets, ops.concatenate([scores, ops.transpose(scores)]))
            self.queue.assign(ops.concatenate([first, self.queue[:-batch_size]]))
        minimize(self.optimizer, tape, loss, self.trainable_weights)
        return self.track(loss)


def nnclr():
    return fit(NNCLR(), two_views())


class BarlowLoss(keras.losses.Loss):
    def call(self, first, second):
        first = (first - tf.reduce_mean(first, 0)) / tf.math.reduce_std(first, 0)
        second = (second - tf.reduce_mean(second, 0)) / tf.math.reduce_std(second, 0)
        correlation = tf.transpose(first) @ second / BATCH
        off_diagonal = tf.linalg.set_diag(correlation, tf.zeros(correlation.shape[-1]))
        invariance = tf.reduce_sum(tf.pow(tf.linalg.diag_part(correlation) - 1, 2))
        return invariance + 5e-3 * tf.reduce_sum(tf.pow(off_diagonal, 2))


class BarlowTwins(Trainer):
    def __init__(self):
        super().__init__("loss")
        self.encoder = conv_encoder(6, batch_norm=True, use_bias=False)

    def train_step(self, views):
        with tf.GradientTape() as tape:
            first = self.encoder(views[0], training=True)
            loss = self.loss(first, self.encoder(views[1], training=True))
        minimize(self.optimizer, tape, loss, self.trainable_weights)
        return self.track(loss)


def barlow_twins():
    return fit(BarlowTwins(), two_views(FULL_SAMPLES, drop_remainder=True), loss=BarlowLoss())


class DualEncoder(Trainer):
    """Matching of captions to images, with soft targets from similarities within the batch."""

    def __init__(self):
        super().__init__("loss")
        self.image_encoder = conv_encoder(6, use_bias=False)
        self.text_encoder = keras.Sequential(
            [keras.Input((5,)), layers.Embedding(12, 6), layers.GlobalAveragePooling1D()]
        )

    def train_step(self, data):
        with tf.GradientTape() as tape:
            images = self.image_encoder(data["image"])
            captions = self.text_encoder(data["caption"])
            logits = tf.matmul(captions, images, transpose_b=True)
            similarity = tf.matmul(images, images, transpose_b=True)
            similarity += tf.matmul(captions, captions, transpose_b=True)
            targets = tf.nn.softmax(similarity / 2)
            loss = keras.losses.categorical_crossentropy(targets, logits, from_logits=True)
            loss += keras.losses.categorical_crossentropy(
                tf.transpose(targets), tf.transpose(logits), from_logits=True
            )
        minimize(self.optimizer, tape, loss, self.trainable_weights)
        return self.track(loss)


def dual_encoder():
    data = {"image": normal(SAMPLES, *IMAGE), "caption": padded_tokens(12, 5)}
    return fit(DualEncoder(), batches(data))


class MaskedAutoencoder(Trainer):
    """Reconstruction of two random patches of an image from the other two."""

    def __init__(self):
        super().__init__("loss")
        self.encoder = keras.Sequential([keras.Input((2, 32)), layers.Dense(8, "gelu")])
        self.decoder = keras.Sequential(
            [keras.Input((4, 8)), layers.Flatten(), layers.Dense(128), layers.Reshape((4, 32))]
        )
        self.mask_token = self.add_weight(shape=(1, 2, 8), name="mask_token")
        self.positions = self.add_weight(shape=(1, 4, 8), name="positions")

    def train_step(self, images):
        batch_size = tf.shape(images)[0]
        patches = tf.image.extract_patches(images, [1, 4, 4, 1], [1, 4, 4, 1], [1] * 4, "VALID")
        patches = tf.reshape(patches, (batch_size, -1, 32))
        order = tf.argsort(tf.random.uniform((batch_size, 4)), axis=-1)
        with tf.GradientTape() as tape:
            visible = self.encoder(tf.gather(patches, order[:, :2], axis=1, batch_dims=1))
            tokens = tf.concat([visible, tf.repeat(self.mask_token, batch_size, axis=0)], axis=1)
            positions = tf.tile(self.positions, (batch_size, 1, 1))
            decoded = self.decoder(tokens + tf.gather(positions, order, axis=1, batch_dims=1))
            errors = tf.gather(decoded - patches, order[:, 2:], axis=1, batch_dims=1)
            loss = tf.reduce_mean(tf.square(errors))
        minimize(self.optimizer, tape, loss, self.trainable_weights)
        return self.track(loss)


def masked_autoencoder():
    # Draws of `tf.random` equal those of one process only if all batches have one size.
    return fit(MaskedAutoencoder(), batches(normal(FULL_SAMPLES, *IMAGE)))


class AdaMatch(Trainer):
    """Domain adaptation that joins batches of two sizes and slices the logits apart again."""

    def __init__(self):
        super().__init__("loss")
        self.network = conv_encoder(CLASSES, batch_norm=True)
        self.seeds = keras.random.SeedGenerator(1)
        self.current_step = tf.Variable(0.0, trainable=False)

    def train_step(self, data):
        (source, labels), target = data
        sources = tf.shape(source)[0]
        with tf.GradientTape() as tape:
            logits = self.network(tf.concat([source, target], 0), training=True)
            blend = keras.random.uniform((sources, CLASSES), seed=self.seeds)
            source_logits = blend * logits[:sources] + (1 - blend) * self.network(source)
            source_scores = tf.nn.softmax(source_logits)
            target_scores = tf.nn.softmax(logits[sources:])

            ratio = tf.reduce_mean(source_scores, 0) / tf.reduce_mean(target_scores, 0)
            aligned = tf.math.l2_normalize(target_scores * ratio, 1)
            threshold = 0.9 * tf.reduce_mean(tf.reduce_max(source_scores, -1))
            mask = tf.cast(tf.reduce_max(aligned, -1) >= threshold, "float32")
            target_losses = mask * crossentropy(tf.argmax(aligned, -1), logits[sources:])
            loss = tf.reduce_mean(crossentropy(labels, source_logits))
            loss += (0.5 - tf.cos(self.current_step) / 2) * tf.reduce_mean(target_losses)
        minimize(self.optimizer, tape, loss, self.network.trainable_weights)
        self.current_step.assign_add(1.0)
        return self.track(loss)


def adamatch():
    target = batches(normal(3 * SAMPLES, *IMAGE), size=3 * BATCH)
    return fit(AdaMatch(), tf.data.Dataset.zip(labeled_images(), target))


PROGRAMS = [simclr, nnclr, barlow_twins, dual_encoder, masked_autoencoder, adamatch]
