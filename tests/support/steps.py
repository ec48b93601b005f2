"""Custom training steps in many conventions, and how they are compared with one process."""

import contextlib
import logging

import keras
import numpy as np
import tensorflow as tf

from tests.support.references import plain_reference
from tests.support.training import dense

KERAS_3 = not keras.__version__.startswith("2.")
# Uneven on 3 or 4 replicas; the last batch has 1 sample, which leaves replicas without any.
BATCH = 10
_RNG = np.random.default_rng(0)
X = _RNG.normal(size=(21, 4)).astype("float32")
Y = _RNG.normal(size=(21, 2)).astype("float32")


def replicas():
    return tf.distribute.get_strategy().num_replicas_in_sync


def reports_of(strategy):
    return strategy.extended.runner.partitioning.reports


def errors(y, p):
    return tf.reduce_sum((y - p) ** 2, 1)


def mask_of(y):
    return tf.cast(y > -0.3, tf.float32)


def penalty(layer):
    return 0.1 * tf.reduce_sum(layer.kernel**2)


def count(y):
    return tf.cast(tf.shape(y)[0], tf.float32)


def masked_mean(y, p):
    return tf.math.divide_no_nan(
        tf.reduce_sum((y - p) ** 2 * mask_of(y)), tf.reduce_sum(mask_of(y))
    )


_traced_masked_mean = tf.function(masked_mean)


def nested_function(y, p, layer):
    # A lambda would be pickled with its globals, and a traced function cannot be pickled.
    return _traced_masked_mean(y, p)


def keras_mean(y, p):
    return keras.losses.MeanSquaredError()(y, p)


def dice(y, p):
    return 1 - 2 * tf.reduce_sum(mask_of(y) * tf.sigmoid(p)) / (
        tf.reduce_sum(mask_of(y)) + tf.reduce_sum(tf.sigmoid(p))
    )


def standardized(values):
    mean, variance = tf.nn.moments(values, [0])
    return (values - mean) * tf.math.rsqrt(variance + 0.5)


# Each takes the labels, the predictions and the layer that made them.
LOSSES = {
    "mean": lambda y, p, layer: tf.reduce_mean(errors(y, p)),
    "sum": lambda y, p, layer: 0.1 * tf.reduce_sum(errors(y, p)),
    "sum_over_constant": lambda y, p, layer: tf.reduce_sum(errors(y, p)) / BATCH,
    "sum_over_count": lambda y, p, layer: tf.reduce_sum(errors(y, p)) / count(y),
    "sum_over_size": lambda y, p, layer: tf.reduce_sum(
        (y - p) ** 2 / tf.cast(tf.size(p), tf.float32)
    ),
    "average_loss": lambda y, p, layer: tf.nn.compute_average_loss(
        errors(y, p), global_batch_size=BATCH
    ),
    "average_loss_by_count": lambda y, p, layer: tf.nn.compute_average_loss(errors(y, p)),
    "mean_over_replicas": lambda y, p, layer: 0.5 * tf.reduce_mean(errors(y, p)) / replicas(),
    "mean_times_inverse": lambda y, p, layer: tf.reduce_mean(errors(y, p)) * (1 / replicas()),
    "sum_over_global_count": lambda y, p, layer: (
        tf.reduce_sum(errors(y, p)) / tf.cast(tf.shape(y)[0] * replicas(), tf.float32)
    ),
    "mean_and_penalty": lambda y, p, layer: tf.reduce_mean(errors(y, p)) + penalty(layer),
    "sum_and_penalty": lambda y, p, layer: tf.reduce_sum(errors(y, p)) / BATCH + penalty(layer),
    "guide": lambda y, p, layer: (
        tf.reduce_sum(errors(y, p)) / BATCH + tf.nn.scale_regularization_loss(penalty(layer))
    ),
    "mean_and_sum": lambda y, p, layer: (
        tf.reduce_mean(errors(y, p)) + 0.05 * tf.reduce_sum(tf.abs(p))
    ),
    "keras_and_sum": lambda y, p, layer: keras_mean(y, p) + 0.05 * tf.nn.l2_loss(p),
    "sum_by_matmul": lambda y, p, layer: (
        0.1 * tf.linalg.trace(tf.matmul(y - p, y - p, transpose_a=True))
    ),
    "time_major": lambda y, p, layer: tf.reduce_sum(tf.reduce_mean(tf.transpose((y - p) ** 2), 1)),
    "masked_mean": lambda y, p, layer: masked_mean(y, p),
    "filtered_mean": lambda y, p, layer: tf.reduce_mean(tf.boolean_mask((y - p) ** 2, y > -0.8)),
    "filtered_keras": lambda y, p, layer: keras_mean(
        *(tf.boolean_mask(tensor, y[:, 0] > -0.8) for tensor in (y, p))
    ),
    "root_of_mean": lambda y, p, layer: tf.sqrt(tf.reduce_mean(errors(y, p))),
    "dice": lambda y, p, layer: dice(y, p),
    "maximum": lambda y, p, layer: tf.reduce_max(errors(y, p)),
    "standardized": lambda y, p, layer: tf.reduce_mean(errors(y, standardized(p))),
}
# Eagerly, nothing is known of what a `tf.function` does.
GRAPH_LOSSES = {"nested_function": nested_function}

# Each takes the gradients and the labels.
CHANGES = {
    "clipped": lambda gradients, y: tf.clip_by_global_norm(gradients, 0.1)[0],
    "normalized": lambda gradients, y: [
        gradient / (tf.norm(tf.reshape(gradient, [-1])) + 0.1) for gradient in gradients
    ],
    "over_count": lambda gradients, y: [
        tf.math.divide_no_nan(gradient, count(y)) for gradient in gradients
    ],
    "summed_by_hand": lambda gradients, y: tf.distribute.get_replica_context().all_reduce(
        "SUM", gradients
    ),
    "averaged_by_hand": lambda gradients, y: tf.distribute.get_replica_context().all_reduce(
        "MEAN", gradients
    ),
}


class Heads(keras.Model):
    """One layer and one tape for each loss, so that many conventions share a step and none hides
    another.
    """

    def __init__(self, losses, changes=None):
        super().__init__()
        self.cases = lambda: zip(losses.items(), self.heads, strict=True)
        self.change = lambda name: (changes or {}).get(name, lambda gradients, y: gradients)
        self.heads = [dense(2, 1) for _ in losses]
        for head in self.heads:
            head.build((None, 4))

    def call(self, x):
        return self.heads[0](x)

    def train_step(self, data):
        x, y = data
        pairs = []
        logs = {}
        for (name, loss_of), head in self.cases():
            with tf.GradientTape() as tape:
                logs[name] = loss_of(y, head(x), head)
            gradients = self.change(name)(tape.gradient(logs[name], head.trainable_weights), y)
            pairs += zip(gradients, head.trainable_weights, strict=True)
        self.optimizer.apply_gradients(pairs)
        return logs


def train_heads(losses, changes=None, samples=None, batch_size=BATCH, **compiled):
    """The weights and the logs of each step, by the name of the loss."""
    model = Heads(losses, changes)
    seen = []
    model.compile(keras.optimizers.SGD(0.1), **compiled)
    recorder = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: seen.append(dict(logs))
    )
    model.fit(
        X[:samples],
        Y[:samples],
        batch_size=batch_size,
        shuffle=False,
        verbose=0,
        callbacks=[recorder],
    )
    pairs = zip(losses, model.heads, strict=True)
    return {
        name: np.concatenate([*map(np.ravel, head.get_weights()), [logs[name] for logs in seen]])
        for name, head in pairs
    }


def assert_as_one_process(strategy, key, compute):
    """`compute` returns arrays by name."""
    expected = plain_reference(key, compute)
    # Only one rank has computed the reference, so layer names would differ.
    keras.backend.clear_session()
    with strategy.scope():
        actual = compute()
    assert actual.keys() == expected.keys()
    differing = [
        name
        for name in expected
        if not np.allclose(actual[name], expected[name], rtol=1e-4, atol=1e-5)
    ]
    assert not differing, "\n".join(
        f"{name}: {actual[name]}, not {expected[name]}" for name in differing
    )


@contextlib.contextmanager
def logged(level=logging.WARNING, name="tfdist"):
    """The lines that tfdist logs in here at exactly this level."""
    lines = []
    handler = logging.Handler()
    logger = logging.getLogger(name)
    handler.emit = lambda record: record.levelno == level and lines.append(record.getMessage())
    before = logger.level
    logger.setLevel(logging.INFO)
    logger.addHandler(handler)
    try:
        yield lines
    finally:
        logger.removeHandler(handler)
        logger.setLevel(before)
