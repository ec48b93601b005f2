"""Programs that look up tables once for a whole batch, once for each sample, and both ways."""

import keras
import numpy as np
import tensorflow as tf
from keras import layers

LENGTH = 4
WIDTH = 2
RANDOM = np.random.default_rng(0)
TOKENS = RANDOM.integers(0, LENGTH, (11, LENGTH))
TARGETS = RANDOM.normal(size=(11, LENGTH, WIDTH)).astype("float32")
BATCH = 5  # unequal shards, and a last batch of one sample


def positions(tokens):
    return tf.range(tf.shape(tokens)[1])


def deduplicated(table, tokens):
    unique, places = tf.unique(tf.reshape(tokens, [-1]))
    return tf.reshape(tf.gather(tf.tanh(table(unique)), places), [-1, LENGTH, WIDTH])


USES = {
    "shared": lambda table, tokens: table(positions(tokens)),
    "relative": lambda table, tokens: tf.reduce_mean(
        table(tf.abs(positions(tokens)[:, None] - positions(tokens))), 1
    ),
    "gathered": lambda table, tokens: tf.gather(table.embeddings, [[0, 1, 1, 3]]),
    "per_sample": lambda table, tokens: table(tokens),
    "tiled": lambda table, tokens: table(
        tf.tile(positions(tokens)[None], [tf.shape(tokens)[0], 1])
    ),
    "both": lambda table, tokens: table(tokens) + 2 * table(positions(tokens) // 2),
    "deduplicated": deduplicated,
    "nested": tf.function(lambda table, tokens: table(positions(tokens) // 2)),
}
COMMON = ("shared", "relative", "gathered", "per_sample", "tiled", "both")


class Lookups(layers.Layer):
    def __init__(self, uses):
        super().__init__()
        self.uses = uses
        self.tables = [layers.Embedding(LENGTH, WIDTH) for _ in uses]
        for table in self.tables:
            table.build((None,))

    def call(self, tokens):
        outputs = tf.cast(tokens, tf.float32)[..., None] / 4
        for use, table in zip(self.uses, self.tables):
            outputs += USES[use](table, tokens)
        return outputs


class Clipping(keras.Model):
    def train_step(self, data):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(self(data[0]) - data[1]))
        gradients, _ = tf.clip_by_global_norm(tape.gradient(loss, self.trainable_weights), 0.1)
        self.optimizer.apply_gradients(zip(gradients, self.trainable_weights))
        return {"loss": loss}


def build(uses=COMMON, cls=keras.Model):
    tokens = keras.Input((None,), dtype="int32")
    return cls(tokens, Lookups(uses)(tokens))


def state(model, optimizer):
    return [
        variable.numpy()
        for variable in (
            *model.weights,
            *getattr(optimizer, "inner_optimizer", optimizer).variables,
        )
    ]


def batches(inputs=TOKENS):
    return tf.data.Dataset.from_tensor_slices((inputs, TARGETS)).batch(BATCH)


def fit(model, optimizer, data=None, jit_compile=False, **compiled):
    model.compile(optimizer, "mse", jit_compile=jit_compile, **compiled)
    model.fit(batches() if data is None else data, shuffle=False, verbose=0)
    return state(model, model.optimizer)


def clipped_sgd():
    return keras.optimizers.SGD(0.1, momentum=0.9, global_clipnorm=0.1)


def adam():
    return fit(build((*COMMON, "deduplicated")), "adam")


def nested():
    return fit(build(("nested",)), clipped_sgd())


def custom_step():
    return fit(build(cls=Clipping), "adam")


def compiled():
    return fit(build(), clipped_sgd(), jit_compile=True)


def eager():
    return fit(build(), clipped_sgd(), run_eagerly=True)


def dynamic_length():
    data = (
        batches()
        .enumerate()
        .map(lambda step, batch: tuple(part[:, : LENGTH - step] for part in batch))
    )
    return fit(build(("relative", "tiled", "both")), clipped_sgd(), data)


def one_table():
    return fit(build(("both",)), "adam")


def loss_scale():
    return fit(build(("both",)), keras.mixed_precision.LossScaleOptimizer(keras.optimizers.Adam()))


def accumulation():
    return fit(build(("both",)), keras.optimizers.Adam(gradient_accumulation_steps=3))


def custom_loop():
    strategy = tf.distribute.get_strategy()
    model = build()
    optimizer = clipped_sgd()
    optimizer.build(model.trainable_weights)

    def step(tokens, targets):
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(tf.square(model(tokens) - targets))
        optimizer.apply_gradients(
            zip(tape.gradient(loss, model.trainable_weights), model.trainable_weights)
        )

    train = tf.function(lambda batch: strategy.run(step, batch))
    for batch in strategy.experimental_distribute_dataset(batches()):
        train(batch)
    return state(model, optimizer)


def vision_transformer():
    """Without a layer class of its own."""
    images = keras.Input((4, 4, 1))
    patches = layers.Reshape((LENGTH, WIDTH))(layers.Conv2D(WIDTH, 2, 2)(images))
    encoded = patches + layers.Embedding(LENGTH, WIDTH)(
        layers.Lambda(lambda x: positions(x)[None], (LENGTH,))(patches)
    )
    model = keras.Model(
        images, encoded + layers.MultiHeadAttention(1, 2, use_bias=False)(encoded, encoded)
    )
    return fit(
        model,
        "adam",
        batches(np.random.default_rng(1).normal(size=(11, 4, 4, 1)).astype("float32")),
    )


def run(*names):
    outcomes = {}
    for name in names:
        keras.utils.set_random_seed(0)
        outcomes[name] = globals()[name]()
    return outcomes
