"""The models of partitioning.py. Each builder returns a model and one global batch."""

import keras
import numpy as np
import tensorflow as tf
from keras import layers


def build(case, *, is_baseline):
    keras.utils.set_random_seed(1)
    if case == "simclr":
        model, batch = simclr(GatheringSimCLR if is_baseline else SimCLR)
    else:
        model, batch = BUILDERS[case]()
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
    model.compile(keras.optimizers.Adam(1e-4), loss, jit_compile=False)
    return model, batch


def labeled(*shape):
    rng = np.random.default_rng(0)
    return rng.normal(size=shape).astype("float32"), rng.integers(0, 10, shape[0])


def tokens(*shape):
    return np.random.default_rng(0).integers(0, 1000, shape, "int32")


def mlp():
    x = inputs = keras.Input((128,))
    for _ in range(12):
        x = x + layers.Dense(128, "gelu")(layers.LayerNormalization()(x))
    return keras.Model(inputs, layers.Dense(32)(x)), labeled(256, 128)


def transformer():
    inputs = keras.Input((64,), dtype="int32")
    x = layers.Embedding(1000, 192)(inputs)
    for _ in range(4):
        normalized = layers.LayerNormalization()(x)
        x = x + layers.MultiHeadAttention(4, 48)(normalized, normalized, use_causal_mask=True)
        x = x + layers.Dense(192)(layers.Dense(768, "gelu")(layers.LayerNormalization()(x)))
    return keras.Model(inputs, layers.Dense(1000)(x)), (tokens(16, 64), tokens(16, 64))


def convnet(normalize=lambda x: layers.GroupNormalization(4)(x), blocks=8):
    inputs = keras.Input((32, 32, 3))
    x = layers.Conv2D(32, 3, 2, "same")(inputs)
    for _ in range(blocks):
        x = x + layers.Conv2D(32, 3, 1, "same", activation="relu")(normalize(x))
    outputs = layers.Dense(10)(layers.GlobalAveragePooling2D()(x))
    return keras.Model(inputs, outputs), labeled(64, 32, 32, 3)


def regularized_convnet():
    return convnet(lambda x: layers.Dropout(0.1)(layers.BatchNormalization()(x)), blocks=4)


def resnet50():
    model = keras.applications.ResNet50(
        weights=None, input_shape=(64, 64, 3), classes=10, classifier_activation=None
    )
    return model, labeled(16, 64, 64, 3)


def gpt2():
    import keras_hub

    backbone = keras_hub.models.GPT2Backbone(2000, 12, 4, 192, 768, max_sequence_length=32)
    ids = tokens(16, 32)
    batch = ({"token_ids": ids, "padding_mask": np.ones_like(ids)}, ids)
    return keras_hub.models.GPT2CausalLM(backbone, preprocessor=None), batch


class SimCLR(keras.Model):
    """A contrastive step as it is written for one process."""

    def embed(self, images):
        return tf.math.l2_normalize(self(images, training=True), 1)

    def train_step(self, views):
        with tf.GradientTape() as tape:
            first, second = map(self.embed, views)
            logits = tf.matmul(first, second, transpose_b=True) / 0.1
            labels = tf.range(tf.shape(logits)[0])
            entropy = tf.nn.sparse_softmax_cross_entropy_with_logits
            loss = tf.reduce_mean(entropy(labels, logits) + entropy(labels, tf.transpose(logits)))
        self.optimizer.apply(tape.gradient(loss, self.trainable_weights), self.trainable_weights)
        return {"contrast": loss}


class GatheringSimCLR(SimCLR):
    """The same step with a manual all-gather of the embeddings."""

    def embed(self, images):
        return tf.distribute.get_replica_context().all_gather(super().embed(images), 0)


def simclr(cls):
    encoder, (images, _) = convnet(lambda x: x, blocks=4)
    return cls(encoder.input, encoder.output), (images, images[:, :, ::-1])


BUILDERS = {
    "mlp": mlp,
    "transformer": transformer,
    "convnet": convnet,
    "resnet50": resnet50,
    "gpt2": gpt2,
    "sync_batch_norm": regularized_convnet,
    "global_randomness": regularized_convnet,
    "short_batches": regularized_convnet,
}
