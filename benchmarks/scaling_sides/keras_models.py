"""The models in Keras 2, and in Keras 3 on any backend. All return logits."""

import functools
import math

import keras
from keras import layers

from scaling_sides import workloads
from scaling_sides.workloads import HEADS, MLP_WIDTH, WIDTH

KERAS_3 = hasattr(keras, "ops")
if KERAS_3:
    from keras import ops
else:
    import tensorflow as ops


def build(name: str) -> keras.Model:
    keras.utils.set_random_seed(1)
    model = BUILDERS[name]()
    workloads.check_parameters(name, sum(math.prod(w.shape) for w in model.trainable_weights))
    return model


def loss_function() -> keras.losses.Loss:
    return keras.losses.SparseCategoricalCrossentropy(from_logits=True)


def adam():
    # In Keras 2 the legacy optimizer is the one with a fused kernel.
    optimizers = keras.optimizers if KERAS_3 else keras.optimizers.legacy
    return optimizers.Adam(workloads.LEARNING_RATE)


def as_x_y(arrays):
    *inputs, labels = arrays
    return inputs if len(inputs) > 1 else inputs[0], labels


def mlp():
    x = inputs = keras.Input((MLP_WIDTH,))
    for _ in range(12):
        x = x + layers.Dense(MLP_WIDTH, "gelu")(layers.LayerNormalization()(x))
    return keras.Model(inputs, layers.Dense(workloads.MLP_CLASSES)(x))


def gated_mlp():
    x = inputs = keras.Input((MLP_WIDTH,))
    for _ in range(8):
        normalized = layers.LayerNormalization()(x)
        gate = layers.Dense(2 * MLP_WIDTH, "swish")(normalized)
        x = x + layers.Dense(MLP_WIDTH)(gate * layers.Dense(2 * MLP_WIDTH)(normalized))
    return keras.Model(inputs, layers.Dense(workloads.MLP_CLASSES)(x))


def application(name):
    return getattr(keras.applications, name)(
        weights=None,
        input_shape=workloads.IMAGE,
        classes=workloads.CLASSES,
        classifier_activation=None,
    )


class AddPositions(layers.Layer):
    """Adds a learned embedding of each position."""

    def build(self, input_shape):
        self.positions = self.add_weight(name="positions", shape=input_shape[1:])

    def call(self, x):
        return x + self.positions


class TiedEmbedding(layers.Layer):
    """Embeds tokens, or with `reverse` computes logits by the same table."""

    def __init__(self):
        super().__init__()
        self.table = layers.Embedding(workloads.VOCABULARY, WIDTH)

    def build(self, input_shape):
        self.table.build(input_shape)

    def call(self, x, reverse=False):
        return ops.matmul(x, ops.transpose(self.table.embeddings)) if reverse else self.table(x)


def transformer(x, blocks, dropout, *, is_causal):
    x = layers.Dropout(dropout)(AddPositions()(x))
    for _ in range(blocks):
        normalized = layers.LayerNormalization()(x)
        attention = layers.MultiHeadAttention(HEADS, WIDTH // HEADS, dropout=dropout)
        attended = attention(normalized, normalized, use_causal_mask=is_causal)
        x = x + layers.Dropout(dropout)(attended)
        hidden = layers.Dense(4 * WIDTH, "gelu")(layers.LayerNormalization()(x))
        x = x + layers.Dropout(dropout)(layers.Dense(WIDTH)(hidden))
    return layers.LayerNormalization()(x)


def vit():
    images = keras.Input(workloads.IMAGE)
    patches = layers.Conv2D(WIDTH, workloads.PATCH, workloads.PATCH)(images)
    x = transformer(layers.Reshape((-1, WIDTH))(patches), 6, 0.0, is_causal=False)
    return keras.Model(images, layers.Dense(workloads.CLASSES)(layers.GlobalAveragePooling1D()(x)))


def gpt2():
    tokens = keras.Input((workloads.TOKENS,), dtype="int32")
    embedding = TiedEmbedding()
    x = transformer(embedding(tokens), 12, 0.1, is_causal=True)
    return keras.Model(tokens, embedding(x, reverse=True))


def recommender():
    """As DLRM: an MLP on the dot products of all pairs of features."""
    rows, width = workloads.TABLE_SHAPE
    dense = keras.Input((workloads.DENSE_FEATURES,))
    ids = [keras.Input((1,), dtype="int32") for _ in range(workloads.TABLES)]
    bottom = layers.Dense(width, "relu")(layers.Dense(256, "relu")(dense))
    embedded = [layers.Embedding(rows, width)(column) for column in ids]
    features = layers.Concatenate(1)([layers.Reshape((1, width))(bottom), *embedded])
    products = layers.Flatten()(layers.Dot(2)([features, features]))
    x = layers.Dense(512, "relu")(layers.Concatenate()([bottom, products]))
    return keras.Model([dense, *ids], layers.Dense(2)(layers.Dense(256, "relu")(x)))


def lstm():
    tokens = keras.Input((workloads.TOKENS,), dtype="int32")
    x = layers.Embedding(workloads.VOCABULARY, WIDTH)(tokens)
    # On TensorFlow, cuDNN excludes XLA. The others keep their default, which may be faster.
    options = {"use_cudnn": False} if KERAS_3 and keras.backend.backend() == "tensorflow" else {}
    for _ in range(2):
        x = layers.LSTM(WIDTH, return_sequences=True, **options)(x)
    return keras.Model(tokens, layers.Dense(workloads.VOCABULARY)(x))


def small_gpt():
    tokens = keras.Input((64,), dtype="int32")
    x = layers.Embedding(1000, WIDTH)(tokens)
    for _ in range(4):
        normalized = layers.LayerNormalization()(x)
        attention = layers.MultiHeadAttention(HEADS, WIDTH // HEADS)
        x = x + attention(normalized, normalized, use_causal_mask=True)
        hidden = layers.Dense(4 * WIDTH, "gelu")(layers.LayerNormalization()(x))
        x = x + layers.Dense(WIDTH)(hidden)
    return keras.Model(tokens, layers.Dense(1000)(x))


def small_convnet():
    images = keras.Input((32, 32, 3))
    x = layers.Conv2D(32, 3, strides=2, padding="same")(images)
    for _ in range(8):
        normalized = layers.GroupNormalization(4)(x)
        x = x + layers.Conv2D(32, 3, padding="same", activation="relu")(normalized)
    return keras.Model(images, layers.Dense(workloads.CLASSES)(layers.GlobalAveragePooling2D()(x)))


BUILDERS = {
    "small_gpt": small_gpt,
    "small_convnet": small_convnet,
    "mlp": mlp,
    "gated_mlp": gated_mlp,
    "resnet50": functools.partial(application, "ResNet50"),
    "efficientnet": functools.partial(application, "EfficientNetB0"),
    "vit": vit,
    "gpt2": gpt2,
    "recommender": recommender,
    "mobilenet": functools.partial(application, "MobileNet"),
    "lstm": lstm,
}
