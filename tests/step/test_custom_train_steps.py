"""Models with a custom `train_step`, as Keras's guides write them for one process."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference, tfdist_reference
from tfdist.optimizers import GradientAccumulation

KERAS_3 = not keras.__version__.startswith("2.")
SAMPLES, BATCH = 27, 8  # the last batch has 3 samples, which some replicas have one or none of
X = np.random.default_rng(0).uniform(size=(SAMPLES, 6)).astype("float32")
Dense = keras.layers.Dense


def apply_gradients(optimizer, tape, loss, weights):
    optimizer.apply_gradients(zip(tape.gradient(loss, weights), weights, strict=True))


class VariationalAutoencoder(keras.Model):
    """Never called itself; its loss is made of means over samples."""

    def __init__(self):
        super().__init__()
        samples = keras.Input((6,))
        code = keras.Input((2,))
        self.encoder = keras.Model(samples, [Dense(2)(samples), Dense(2)(samples)])
        self.decoder = keras.Model(code, Dense(6, "sigmoid")(code))
        self.total = keras.metrics.Mean(name="loss")
        self.divergence = keras.metrics.Mean(name="kl")

    @property
    def metrics(self):
        return [self.total, self.divergence]

    def train_step(self, data):
        with tf.GradientTape() as tape:
            mean, variance = self.encoder(data)
            distance = tf.reduce_mean(tf.reduce_sum((data - self.decoder(mean)) ** 2, 1))
            divergence = tf.reduce_mean(
                tf.reduce_sum(-0.5 * (1 + variance - mean**2 - tf.exp(variance)), 1)
            )
            loss = distance + divergence
        apply_gradients(self.optimizer, tape, loss, self.trainable_weights)
        self.total.update_state(loss)
        self.divergence.update_state(divergence)
        return {"loss": self.total.result(), "kl": self.divergence.result()}


class Adversaries(keras.Model):
    """Two models with an optimizer each, trained in turns; only the critic waits for a second
    batch.
    """

    def __init__(self):
        super().__init__()
        self.critic = keras.Sequential([keras.Input((6,)), Dense(4, "relu"), Dense(1)])
        self.forger = keras.Sequential([keras.Input((3,)), Dense(6, "sigmoid")])
        self.losses_seen = [keras.metrics.Mean(name="critic"), keras.metrics.Mean(name="forger")]
        self.optimizers = [
            GradientAccumulation(keras.optimizers.SGD(0.1), 2),
            keras.optimizers.Adam(0.01),
        ]

    @property
    def metrics(self):
        return self.losses_seen

    def call(self, noise):
        """Takes noise, which has another shape than the training data."""
        return self.forger(noise)

    def judge(self, label, samples):
        return tf.reduce_mean(
            tf.nn.sigmoid_cross_entropy_with_logits(
                tf.fill((tf.shape(samples)[0], 1), label), self.critic(samples)
            )
        )

    def train_step(self, data):
        noise = 2 * data[:, :3] - 1
        with tf.GradientTape() as tape:
            loss = self.judge(0.0, data) + self.judge(1.0, self.forger(noise))
        apply_gradients(self.optimizers[0], tape, loss, self.critic.trainable_weights)
        self.losses_seen[0].update_state(loss)
        with tf.GradientTape() as tape:
            loss = self.judge(0.0, self.forger(noise))
        apply_gradients(self.optimizers[1], tape, loss, self.forger.trainable_weights)
        self.losses_seen[1].update_state(loss)
        return {metric.name: metric.result() for metric in self.losses_seen}


class CustomStep(keras.Model):
    """Keras's loss, in a step of its own, which returns it."""

    def __init__(self):
        super().__init__()
        self.layer = Dense(6)
        self.measure = keras.losses.MeanSquaredError()

    def call(self, samples):
        return self.layer(samples)

    def train_step(self, data):
        with tf.GradientTape() as tape:
            loss = self.measure(data, self(data, training=True))
        apply_gradients(self.optimizer, tape, loss, self.trainable_weights)
        return {"loss": loss}


class Decorated(CustomStep):
    """A step that is a `tf.function` itself, as many examples write it."""

    @tf.function
    def train_step(self, data):
        return {"of its own": super().train_step(data)["loss"]}


class Eager(Decorated):
    def compile(self, *args, **kwargs):
        super().compile(*args, run_eagerly=True, **kwargs)


class UnreducedLosses(keras.Model):
    """Losses of several numbers, of which TensorFlow differentiates the sum.

    Each has its own layer and tape.
    """

    def __init__(self):
        super().__init__()
        self.of_samples = Dense(6)
        self.of_pixels = Dense(6)
        self.of_tasks = Dense(6)

    def call(self, samples):
        return self.of_samples(samples) + self.of_pixels(samples) + self.of_tasks(samples)

    def train_step(self, data):
        pairs = []
        for layer, losses_of in (
            (self.of_samples, lambda errors: tf.reduce_mean(errors, 1)),
            # What Keras's functions return for images, or the positions of a text.
            (
                self.of_pixels,
                lambda errors: 0.2 * tf.reduce_mean(tf.reshape(errors, (-1, 2, 3)), 2),
            ),
            # One number for each of 6 columns, a mean over samples.
            (self.of_tasks, lambda errors: tf.reduce_mean(errors, 0)),
        ):
            with tf.GradientTape() as tape:
                losses = 0.1 * losses_of((layer(data) - data) ** 2)
            pairs += zip(
                tape.gradient(losses, layer.trainable_weights), layer.trainable_weights, strict=True
            )
        self.optimizer.apply_gradients(pairs)
        return {"batches": tf.ones([])}  # Keras 3.15 fails on a step without logs


class CustomLoss(keras.Model):
    def __init__(self):
        super().__init__()
        self.layer = Dense(6)

    def call(self, samples):
        return self.layer(samples)

    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, **kwargs):
        return tf.reduce_mean((y_pred - x) ** 2)


class ForReplicas(CustomLoss):
    """Its loss is divided for gradients that are summed, as in TensorFlow's guides: exact where
    replicas have as many samples.
    """

    samples = 24

    def train_step(self, data):
        with tf.GradientTape() as tape:
            per_sample = tf.reduce_mean((self(data) - data) ** 2, 1)
            loss = tf.reduce_mean(per_sample) * (
                1.0 / tf.distribute.get_strategy().num_replicas_in_sync
            )
            loss += tf.nn.compute_average_loss(per_sample, global_batch_size=BATCH)
        apply_gradients(self.optimizer, tape, loss, self.trainable_weights)
        return {"batches": tf.ones([])}  # Keras 3.15 fails on a step without logs


MODELS = [ForReplicas, VariationalAutoencoder, Adversaries, CustomLoss, CustomStep, UnreducedLosses]
if KERAS_3:  # Keras 2 refuses a step that is a `tf.function`
    MODELS += [Decorated, Eager]


def trained(make):
    """Losses and weights of a few steps."""
    keras.utils.set_random_seed(0)
    model = make()
    model.compile(keras.optimizers.SGD(0.1))
    data = tf.data.Dataset.from_tensor_slices(X[: getattr(make, "samples", SAMPLES)]).batch(BATCH)
    history = model.fit(data, epochs=2, shuffle=False, verbose=0).history
    return [*history.values(), *(weight.numpy() for weight in model.trainable_weights)]


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_a_step_written_for_one_process():
    for make in MODELS:
        # One of the adversaries has an optimizer of tfdist.
        reference = tfdist_reference if make is Adversaries else plain_reference
        expected = reference(("own train steps", make.__name__), lambda make=make: trained(make))
        # If one rank has computed the reference, layer names would differ.
        keras.backend.clear_session()
        with tfdist.HierarchicalStrategy().scope():
            actual = trained(make)
        assert len(actual) == len(expected)
        for mine, other in zip(actual, expected, strict=True):
            np.testing.assert_allclose(mine, other, rtol=1e-5, atol=1e-5, err_msg=make.__name__)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_means_of_numbers_of_any_kind():
    strategy = tfdist.HierarchicalStrategy()
    with strategy.scope():
        mean = keras.metrics.Mean()

    def update():
        for values in (np.float32(1.0), 2.0, tf.constant(3.0), [4.0, 5.0]):
            mean.update_state(values)

    strategy.run(update)
    assert float(mean.result()) == 3.0
