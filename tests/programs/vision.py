"""Supervised programs on images, point clouds and rays."""

import keras
import numpy as np
import tensorflow as tf
from keras import layers, ops

from tests.programs.common import (
    AddPositions,
    BATCH,
    batches,
    CLASSES,
    crossentropy,
    fit,
    FULL_SAMPLES,
    IMAGE,
    integers,
    labeled_images,
    minimize,
    normal,
    padded_tokens,
    SAMPLES,
    Trainer,
    transformer_block,
)


def augmented_convnet():
    model = keras.Sequential(
        [
            keras.Input(IMAGE),
            layers.RandomFlip("horizontal"),
            layers.RandomRotation(0.1),
            layers.SeparableConv2D(4, 3, use_bias=False),
            layers.BatchNormalization(),
            layers.ReLU(),
            layers.MaxPooling2D(),
            layers.GlobalAveragePooling2D(),
            layers.Dropout(0.25),
            layers.Dense(CLASSES),
        ]
    )
    return fit(
        model,
        labeled_images(),
        loss=crossentropy,
        metrics=["accuracy"],
        validation_data=labeled_images(),
    )


class Patches(layers.Layer):
    def call(self, images):
        patches = ops.image.extract_patches(images, size=4)
        return ops.reshape(patches, (ops.shape(images)[0], 4, 32))


class ClassToken(layers.Layer):
    def build(self, shape):
        self.token = self.add_weight(shape=(1, 1, shape[-1]), name="token")

    def call(self, x):
        return ops.concatenate([ops.tile(self.token, (ops.shape(x)[0], 1, 1)), x], axis=1)

    def compute_output_shape(self, shape):  # Keras 3.8's `tile` loses the static shape
        return (shape[0], shape[1] + 1, shape[2])


def vision_transformer():
    images = keras.Input(IMAGE)
    x = ClassToken()(layers.Dense(8)(Patches()(images)))
    x = transformer_block(AddPositions()(x))
    model = keras.Model(images, layers.Dense(CLASSES)(x[:, 0]))
    metrics = [keras.metrics.SparseTopKCategoricalAccuracy(2)]
    return fit(model, labeled_images(), loss=crossentropy, metrics=metrics)


class ShiftedWindowAttention(layers.Layer):
    """Attention in the 2x2 windows of a 4x4 map, which are folded into the batch axis."""

    def build(self, shape):
        self.qkv = layers.Dense(24, use_bias=False)
        self.bias_table = self.add_weight(shape=(9,), initializer="zeros", name="bias_table")
        self.seeds = keras.random.SeedGenerator(1)
        offsets = np.array([0, 1, 3, 4])
        self.bias_index = offsets[:, None] - offsets + 4
        regions = np.array([[0, 0, 0, 0], [0, 1, 0, 1], [0, 0, 1, 1], [0, 1, 2, 3]])
        self.window_mask = np.where(regions[:, None] == regions[..., None], 0, -100).astype("f")

    def call(self, x):
        windows = ops.reshape(ops.roll(x, [-1, -1], axis=[1, 2]), (-1, 2, 2, 2, 2, 8))
        windows = ops.reshape(ops.transpose(windows, (0, 1, 3, 2, 4, 5)), (-1, 4, 8))
        qkv = ops.transpose(ops.reshape(self.qkv(windows), (-1, 4, 3, 8)), (2, 0, 1, 3))

        scores = qkv[0] @ ops.transpose(qkv[1], (0, 2, 1)) * 8**-0.5
        scores += ops.take(self.bias_table, self.bias_index, axis=0)
        scores = ops.reshape(scores, (-1, 4, 4, 4)) + self.window_mask
        windows = ops.softmax(ops.reshape(scores, (-1, 4, 4))) @ qkv[2]

        merged = ops.transpose(ops.reshape(windows, (-1, 2, 2, 2, 2, 8)), (0, 1, 3, 2, 4, 5))
        merged = ops.roll(ops.reshape(merged, (-1, 4, 4, 8)), [1, 1], axis=[1, 2])
        keep = ops.floor(0.8 + keras.random.uniform((ops.shape(x)[0], 1, 1, 1), seed=self.seeds))
        return x + merged * keep / 0.8


def swin_transformer():
    model = keras.Sequential(
        [
            keras.Input(IMAGE),
            layers.Conv2D(8, 2, strides=2),
            ShiftedWindowAttention(),
            layers.GlobalAveragePooling2D(),
            layers.Dense(CLASSES, "softmax"),
        ]
    )
    data = labeled_images().map(lambda x, y: (x, tf.one_hot(y, CLASSES)))
    return fit(model, data, loss=keras.losses.CategoricalCrossentropy(label_smoothing=0.1))


def unet():
    """Segments images with a Dice loss, which is a ratio of sums over the batch."""
    images = keras.Input(IMAGE)
    skip = layers.Conv2D(4, 3, padding="same", activation="relu")(images)
    x = layers.Conv2DTranspose(4, 3, padding="same")(layers.AveragePooling2D(2)(skip))
    x = layers.UpSampling2D(interpolation="bilinear")(layers.SpatialDropout2D(0.2)(x))
    x = layers.Conv2D(1, 1, activation="sigmoid")(layers.Concatenate()([x, skip]))
    data = batches((normal(SAMPLES, *IMAGE), integers(2, SAMPLES, 8, 8, 1)))
    metrics = [keras.metrics.BinaryIoU(name="iou")]
    return fit(keras.Model(images, x), data, loss=keras.losses.Dice(), metrics=metrics)


class OrthogonalRegularizer(keras.regularizers.Regularizer):
    """A penalty whose `tensordot` multiplies the matrices of all pairs of samples."""

    def __call__(self, x):
        x = ops.reshape(x, (-1, 3, 3))
        products = ops.reshape(ops.tensordot(x, x, axes=(2, 2)), (-1, 3, 3))
        return ops.sum(0.001 * ops.square(products - ops.eye(3)))


def pointnet():
    def pooled_features(x):
        x = layers.BatchNormalization(momentum=0.0)(layers.Conv1D(8, 1, use_bias=False)(x))
        return layers.GlobalMaxPooling1D()(layers.ReLU()(x))

    points = keras.Input((16, 3))
    matrix = layers.Dense(9, activity_regularizer=OrthogonalRegularizer())(pooled_features(points))
    aligned = layers.Dot(axes=(2, 1))([points, layers.Reshape((3, 3))(matrix)])
    model = keras.Model(points, layers.Dense(CLASSES)(pooled_features(aligned)))
    data = batches((normal(SAMPLES, 16, 3), integers(CLASSES, SAMPLES)))
    return fit(model, data, loss=crossentropy)


class NeRF(Trainer):
    """Volume rendering of 2x2 images with 4 points a ray, reshaped by a constant batch size."""

    def __init__(self):
        super().__init__("loss", "psnr")
        self.field = keras.Sequential(
            [keras.Input((16, 3)), layers.Dense(8, "relu"), layers.Dense(4)]
        )

    def render(self, points, depths):
        outputs = tf.reshape(self.field(points), (BATCH, 2, 2, 4, 4))
        far = tf.broadcast_to([1e10], (BATCH, 2, 2, 1))
        distances = tf.concat([depths[..., 1:] - depths[..., :-1], far], axis=-1)
        alpha = 1 - tf.exp(-tf.nn.relu(outputs[..., 3]) * distances)
        weights = alpha * tf.math.cumprod(1 - alpha + 1e-10, axis=-1, exclusive=True)
        return tf.reduce_sum(weights[..., None] * tf.sigmoid(outputs[..., :3]), axis=-2)

    def train_step(self, data):
        images, (points, depths) = data
        with tf.GradientTape() as tape:
            rendered = self.render(points, depths)
            loss = keras.losses.MeanSquaredError()(images, rendered)
        minimize(self.optimizer, tape, loss, self.trainable_weights)
        return self.track(loss, tf.image.psnr(images, rendered, max_val=1.0))


def nerf():
    rays = (normal(FULL_SAMPLES, 16, 3), np.sort(normal(FULL_SAMPLES, 2, 2, 4)))
    return fit(NeRF(), batches((normal(FULL_SAMPLES, 2, 2, 3), rays), drop_remainder=True))


class CTCLayer(layers.Layer):
    def call(self, labels, probabilities):
        lengths = tf.shape(probabilities)[1] * tf.ones([tf.shape(labels)[0]], "int32")
        time_major = tf.math.log(tf.transpose(probabilities, (1, 0, 2)) + 1e-7)
        losses = tf.compat.v1.nn.ctc_loss(tf.sparse.from_dense(labels), time_major, lengths)
        self.add_loss(losses[:, None])
        return probabilities


def ctc_ocr():
    inputs = {
        "image": keras.Input(IMAGE, name="image"),
        "label": keras.Input((3,), dtype="int32", name="label"),
    }
    x = layers.Reshape((6, 12))(layers.Conv2D(2, 3, activation="relu")(inputs["image"]))
    x = layers.GRU(4, return_sequences=True, dropout=0.25)(x)
    model = keras.Model(inputs, CTCLayer()(inputs["label"], layers.Dense(5, "softmax")(x)))
    return fit(model, batches({"image": normal(SAMPLES, *IMAGE), "label": padded_tokens(4, 3)}))


PROGRAMS = [augmented_convnet, vision_transformer, swin_transformer, unet, pointnet, nerf, ctc_ocr]
