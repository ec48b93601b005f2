"""A linear model under `Asynchronous`, and a NumPy twin that replays the order of its updates."""

import time

import keras
import numpy as np

from tfdist.step.runner import runner_of

BATCH = 8
STEPS = 13
RATE = 0.02
_rng = np.random.default_rng(0)
X = _rng.normal(size=(BATCH * STEPS - 3, 6)).astype("float32")  # the last batch is short
Y = (X @ _rng.normal(size=(6, 1))).astype("float32")


class Samples(keras.metrics.Metric):
    """Counts the samples that it has seen."""

    def __init__(self):
        super().__init__(name="samples")
        self.count = self.add_variable((), "zeros", name="count")

    def update_state(self, y_true, y_pred, sample_weight=None):
        self.count.assign_add(keras.ops.cast(keras.ops.shape(y_true)[0], "float32"))

    def result(self):
        return keras.ops.convert_to_tensor(self.count)


class Record(keras.callbacks.Callback):
    """Keeps rank 0's arrivals of each epoch, and varies their order by random pauses."""

    def __init__(self, pause_s=0.004):
        super().__init__()
        self.epochs = []
        self._pause_s = pause_s
        self._rng = np.random.default_rng()

    def get_state(self):
        return {}

    def set_state(self, state):
        pass

    def on_train_batch_begin(self, batch, logs=None):
        time.sleep(self._rng.uniform(0, self._pause_s))

    def on_epoch_end(self, epoch, logs=None):
        self.epochs.append(runner_of(self.model.distribute_strategy).sync.arrivals)


def linear_model(strategy, optimizer):
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((6,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")]
        )
        model.compile(optimizer(), "mse", metrics=[Samples()])
    return model


def fit(model, callbacks, epochs=2, **arguments):
    settings = {"batch_size": BATCH, "shuffle": False, "verbose": 0, **arguments}
    return model.fit(X, Y, epochs=epochs, callbacks=callbacks, **settings).history


def momentum_sgd(rate_of=lambda update: RATE):
    """Momentum SGD in the form in which a new rate applies to the whole step at once."""
    velocity = 0.0

    def step(gradient, update):
        nonlocal velocity
        velocity = 0.5 * velocity + gradient
        return -rate_of(update) * velocity

    return step


def adam(rate_of=lambda update: RATE):
    mean = square = 0.0

    def step(gradient, update):
        nonlocal mean, square
        mean = 0.9 * mean + 0.1 * gradient
        square = 0.999 * square + 0.001 * gradient**2
        rate = rate_of(update) * np.sqrt(1 - 0.999 ** (update + 1)) / (1 - 0.9 ** (update + 1))
        return -rate * mean / (np.sqrt(square) + 1e-7)

    return step


def replay(epochs, step, compensation=None):
    """Returns the final kernel, and each epoch's mean loss."""
    kernels = [np.zeros((6, 1))]
    losses = []
    mean_square = None
    for arrivals in epochs:
        total = 0.0
        for _, batch, staleness in arrivals:
            rows = slice(BATCH * batch, BATCH * (batch + 1))
            now, then = kernels[-1], kernels[-1 - staleness]
            errors = X[rows] @ then - Y[rows]
            total += np.sum(errors**2)
            gradient = 2 * X[rows].T @ errors / len(errors)
            if compensation == "rate":
                gradient = gradient / max(1, staleness)
            if compensation == "delay":
                squares = gradient**2
                mean_square = (
                    squares if mean_square is None else 0.95 * mean_square + 0.05 * squares
                )
                gradient = gradient + 2 / np.sqrt(mean_square + 1e-7) * squares * (now - then)
            kernels.append(now + step(gradient, len(kernels) - 1))
        losses.append(total / len(X))
    return kernels[-1], losses


def assert_matches_twin(model, history, record, step, compensation=None):
    """Checks on rank 0 that each batch has counted once, at the recorded staleness."""
    for arrivals in record.epochs:
        assert sorted(arrival.batch for arrival in arrivals) == list(range(STEPS))
    assert int(model.optimizer.iterations.numpy()) == STEPS * len(record.epochs)
    assert history["samples"] == [len(X)] * len(record.epochs)
    kernel, losses = replay(record.epochs, step, compensation)
    np.testing.assert_allclose(model.get_weights()[0], kernel, rtol=1e-4, atol=1e-5)
    np.testing.assert_allclose(history["loss"], losses, rtol=1e-3, atol=1e-8)
