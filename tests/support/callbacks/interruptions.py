"""A restartable script, and a callback that interrupts its `fit`."""

import contextlib
import random
import signal

import keras
import numpy as np

from tfdist import callbacks as ours

KERAS_3 = not keras.__version__.startswith("2.")
EPOCHS = 5
STEPS = 4
X = np.random.default_rng(0).normal(size=(4 * STEPS, 3)).astype("float32")
Y = X[:, :1] ** 2


class Interrupt(keras.callbacks.Callback):
    """Interrupts `fit` once, in the first call of a hook at or after an epoch and step."""

    def __init__(self, kind, epoch, step=0, hook="batch_end", rank=None):
        super().__init__()
        self.kind = kind
        self.position = (epoch, step)
        self.hook = hook
        self.rank = rank  # the only one that stops or gets the signal
        self.epoch = 0
        self.has_fired = False

    def __repr__(self):
        return f"{self.kind} in {self.hook} at {self.position} on rank {self.rank}"

    def on_epoch_begin(self, epoch, logs=None):
        self.epoch = epoch
        self.interrupt_if_due("epoch_begin", STEPS)

    def on_train_batch_begin(self, batch, logs=None):
        self.interrupt_if_due("batch_begin", batch)

    def on_train_batch_end(self, batch, logs=None):
        self.interrupt_if_due("batch_end", batch)

    def on_test_begin(self, logs=None):
        self.interrupt_if_due("test_begin", STEPS)

    def on_epoch_end(self, epoch, logs=None):
        self.interrupt_if_due("epoch_end", STEPS)

    def interrupt_if_due(self, hook, step):
        if self.has_fired or hook != self.hook or (self.epoch, step) < self.position:
            return
        self.has_fired = True
        # Before the first step, a signal kills the process.
        is_fatal = self.kind == "preemption" and signal.getsignal(signal.SIGUSR1) is signal.SIG_DFL
        if self.kind == "crash" or is_fatal:
            raise InterruptedError
        if self.rank not in (None, self.model.distribute_strategy.rank):
            return
        if self.kind == "stop":
            self.model.stop_training = True
        else:
            signal.raise_signal(signal.SIGUSR1)

    def get_state(self):
        return {}

    def set_state(self, state):
        pass


class Script:
    """Stands for a script that is started several times, without tracing its model again."""

    def __init__(self, optimizer, **compile_options):
        keras.utils.set_random_seed(0)
        self.model = keras.Sequential([keras.Input((3,)), keras.layers.Dense(1)])
        self.model.compile(optimizer, "mse", **compile_options)
        optimizer.build(self.model.trainable_variables)
        self.variables = [*self.model.weights, *optimizer.variables, optimizer.learning_rate]
        self.initial_values = [variable.numpy() for variable in self.variables]

    def start(self, data, callbacks, epochs=EPOCHS):
        """Returns the history and the final weights, or None after a crash or preemption."""
        for variable, value in zip(self.variables, self.initial_values, strict=True):
            variable.assign(value)
        self.model._initial_epoch = None
        random.seed(0)
        np.random.seed(0)
        try:
            history = self.model.fit(**data(), epochs=epochs, verbose=0, callbacks=callbacks)
        except (InterruptedError, SystemExit):
            release(callbacks)
            return None
        return history.history, self.model.get_weights()


def release(callbacks):
    """Closes the files and removes the hooks that would have ended with the process."""
    for callback in callbacks:
        has_begun = callback.model is not None
        if has_begun and not isinstance(callback, ours.CheckpointAndResume):
            # A preemption can also end `fit` after its own `on_train_end`.
            with contextlib.suppress(AttributeError, IndexError):
                callback.on_train_end()


def assert_same_result(actual, expected, message="", tolerance=0):
    history, weights = actual
    expected_history, expected_weights = expected
    for weight, expected_weight in zip(weights, expected_weights, strict=True):
        np.testing.assert_allclose(weight, expected_weight, 0, tolerance, err_msg=message)
    for name in expected_history.keys() - {"step_time_s"}:
        np.testing.assert_allclose(
            history[name], expected_history[name], rtol=1e-5, err_msg=f"{name}: {message}"
        )
