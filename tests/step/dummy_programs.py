"""Programs whose last batch has one sample, with kernels that fail on an empty batch and on an
invented sample.
"""

import keras
import numpy as np
import tensorflow as tf
from keras import layers

TOKENS = np.array([[1, 2, 3], [2, 3, 4], [4, 1, 2], [3, 1, 3], [2, 4, 1]])
TARGETS = np.linspace(-1, 2, 5, dtype="float32")[:, None]


class Alignment(layers.Layer):
    """CTC fails without samples, and on three equal labels, for which three frames are too few."""

    def call(self, logits, tokens):
        labels = tf.sparse.from_dense(tf.cast(tokens, tf.int32))
        return tf.nn.ctc_loss(
            labels, logits, None, tf.fill(tf.shape(logits)[:1], 3), False, blank_index=0
        )[:, None]


class Seen(keras.metrics.Metric):
    """Its state is a plain variable, so it receives the gathered batch."""

    def __init__(self):
        super().__init__(name="seen")
        self.rows = tf.Variable(0.0, trainable=False)

    def update_state(self, y_true, y_pred, sample_weight=None):
        self.rows.assign_add(tf.reduce_sum(tf.ones_like(y_pred)))

    def reset_state(self):
        self.rows.assign(0.0)

    def result(self):
        return tf.identity(self.rows)


class Custom(keras.Model):
    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            errors = tf.square(self(x, training=True) - y)
            loss = tf.sqrt(tf.reduce_sum(errors)) + 0.1 * tf.reduce_max(errors)
        self.optimizer.apply_gradients(
            zip(tape.gradient(loss, self.trainable_weights), self.trainable_weights)
        )
        context = tf.distribute.get_replica_context()
        return {
            "count": context.all_reduce("SUM", tf.shape(x)[0]),
            "gathered": tf.reduce_sum(context.all_gather(y, 0)),
        }


def norm(y_true, y_pred):
    return tf.norm(y_true - y_pred)


def aligner(cls=keras.Model):
    tokens = keras.Input((3,), dtype="int64")
    logits = layers.BatchNormalization(synchronized=True, center=False)(
        layers.Embedding(5, 5)(tokens)
    )
    return cls(tokens, Alignment()(logits, tokens))


def results(model, data):
    history = model.fit(data, shuffle=False, verbose=0).history
    return [
        *(history[name] for name in sorted(history)),
        *model.get_weights(),
        *(v.numpy() for v in model.optimizer.variables),
    ]


def batches(inputs=TOKENS):
    return tf.data.Dataset.from_tensor_slices((inputs, TARGETS)).batch(4)


def methods(**compiled):
    model = aligner()
    model.compile("adam", norm, metrics=["mae", Seen()], **compiled)
    return [
        *results(model, batches()),
        model.evaluate(batches(), verbose=0),
        model.predict(TOKENS[:1], verbose=0),
    ]


def eager():
    return methods(run_eagerly=True)


def custom_step():
    model = aligner(Custom)
    model.compile("sgd")
    return results(model, batches())


@keras.saving.register_keras_serializable()
def needs_a_sample(x):
    return tf.tanh(x) + 0 * x[0]


class Pairs(layers.Layer):
    """Accepts no rows, but not a single one."""

    def call(self, x):
        return tf.reshape(tf.tanh(tf.reshape(x, [-1, 2])), [-1, 1])


def per_rank_pairs():
    return per_rank(Pairs(), batches().take(1).repeat(2))


def per_rank(last_layer=None, local_data=None):
    """The first rank has no data, and the second has all."""
    model = keras.Sequential(
        [keras.Input((3,)), layers.Dense(1), last_layer or layers.Activation(needs_a_sample)]
    )
    model.compile("sgd", "mse")
    if local_data is None:
        local_data = batches()
    data = local_data
    strategy = tf.distribute.get_strategy()
    if getattr(strategy, "size", 1) > 1:
        data = strategy.distribute_datasets_from_function(
            lambda context: local_data.take(2 * (context.input_pipeline_id == 1))
        )
    history = model.fit(data, steps_per_epoch=2, shuffle=False, verbose=0).history
    return [history["loss"], *model.get_weights()]


def composite():
    class Reader(keras.Model):
        def call(self, inputs):
            tokens = tf.strings.to_number(inputs["text"], tf.int32)
            extra = tf.reduce_sum(inputs["ragged"], 1) + tf.sparse.reduce_sum(inputs["sparse"], 1)
            return Alignment.call(self, tf.one_hot(tokens, 5), tokens) + tf.reshape(extra, [-1, 1])

    numbers = TOKENS.astype("float32")
    ragged = tf.RaggedTensor.from_tensor(numbers, [1, 2, 3, 1, 2])
    inputs = {"text": TOKENS.astype(str), "ragged": ragged, "sparse": tf.sparse.from_dense(numbers)}
    return [Reader().predict(batches(inputs), verbose=0)]


def stages(wrap=lambda model: model):
    model = wrap(
        keras.Sequential(
            [keras.Input((3,)), layers.Dense(2, needs_a_sample), layers.Dense(1, needs_a_sample)]
        )
    )
    model.compile("sgd", "mse")
    data = batches(TOKENS.astype("float32") / 4)
    return [
        model.fit(data, shuffle=False, verbose=0).history["loss"],
        model.predict(data, verbose=0),
    ]


def run(*names):
    outcomes = {}
    for name in names:
        keras.utils.set_random_seed(0)
        outcomes[name] = globals()[name]()
    return outcomes
