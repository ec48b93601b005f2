"""The order of hooks and collectives in `fit`, `evaluate` and `predict` is that of a stored record.

Checkpoints, schedules and users' callbacks all depend on it. After a deliberate change, run this
test with TFDIST_TEST_STORE=1 on Keras 3 and on Keras 2, and review the difference in `hook_order/`.
"""

import contextlib
import functools
import os
import pathlib
import re
import signal
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tfdist.callbacks import CheckpointAndResume, StepDecay

STORED = pathlib.Path(__file__).with_name("hook_order") / f"keras{keras.__version__[0]}.txt"
X = np.ones((12, 2), "float32")
OUR_HOOKS = ("on_fit_exit", "on_stop_training", "on_preemption")
POLICY_HOOKS = ("begin_epoch", "begin_steps", "end_steps", "end_epoch", "on_fit_end")


class Recorder(keras.callbacks.Callback):
    """Records each hook with the learning rate that it sees, and runs an action in one of them."""

    def __init__(self, events, hook=None, number=None, action=None):
        super().__init__()
        self._events = events
        self._moment = (hook, number)
        self._action = action

    def get_state(self):
        return {}

    def record(self, hook, *args, **kwargs):
        number = args[0] if args and isinstance(args[0], int) else ""
        rate = float(self.model.optimizer.learning_rate.numpy())
        self._events.append(f"{hook}({number}) sees the rate {rate:.3g}")
        if (hook, number) == self._moment:
            self._action(self.model)


for name in (*dir(keras.callbacks.Callback), *OUR_HOOKS):
    if name.startswith("on_") and not name.startswith("on_batch"):
        setattr(Recorder, name, functools.partialmethod(Recorder.record, name))


def stop(model):
    model.stop_training = True


def send(number):
    return lambda model: signal.raise_signal(number)


def fail(model):
    raise ZeroDivisionError


# An error comes last, since it ends the job.
SCENARIOS = {
    "a normal run": ("normal", ()),
    "a stop in a step": ("stop", ("on_train_batch_end", 1, stop)),
    "resuming after that stop": ("stop", ()),
    "a stop at the end of an epoch": ("late stop", ("on_epoch_end", 0, stop)),
    "Ctrl-C in a step": ("interrupt", ("on_train_batch_begin", 1, send(signal.SIGINT))),
    "a preemption in a step": ("preempt", ("on_train_batch_begin", 1, send(signal.SIGTERM))),
    "resuming after that preemption": ("preempt", ()),
    "a preemption in validation": ("late", ("on_test_batch_begin", 0, send(signal.SIGTERM))),
    "an error in a callback": ("error", ("on_train_batch_end", 1, fail)),
}


def describe_barrier(purpose, *args, **kwargs):
    """Leaves out shapes and counts, which depend on the version of Keras."""
    return "    barrier: " + re.split(r", which| of [\d(]", purpose)[0]


@contextlib.contextmanager
def recording(strategy, events):
    """Records the hooks of the sync policy, and the collectives that the host runs."""

    def spy(owner, name, describe):
        original = getattr(owner, name)

        def call(*args, **kwargs):
            events.append(describe(*args, **kwargs))
            return original(*args, **kwargs)

        return mock.patch.object(owner, name, call)

    with contextlib.ExitStack() as stack:
        for hook in POLICY_HOOKS:
            describe = functools.partial(lambda hook, *_, **__: f"sync policy: {hook}", hook)
            stack.enter_context(spy(strategy.extended.runner.sync, hook, describe))
        stack.enter_context(spy(strategy._coordinator, "barrier", describe_barrier))
        yield


def record_scenarios():
    signal.signal(signal.SIGINT, signal.default_int_handler)
    strategy = tfdist.distribute()
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(2)], name="model")
    model.compile(keras.optimizers.SGD(0.1), "mse")
    data = tf.data.Dataset.from_tensor_slices((X, X)).batch(4)
    events = []
    with recording(strategy, events):
        events.append("# evaluate")
        model.evaluate(data.take(2), verbose=0, callbacks=[Recorder(events)])
        events.append("\n# predict")
        model.predict(data.take(2), verbose=0, callbacks=[Recorder(events)])
        for title, (folder, moment) in SCENARIOS.items():
            events.append(f"\n# fit: {title}")
            callbacks = [
                keras.callbacks.CSVLogger(f"{folder}.csv"),
                StepDecay({0: 0.5, 1: 0.25}),
                Recorder(events, *moment),
                CheckpointAndResume(folder),
            ]
            options = {"epochs": 2, "shuffle": False, "verbose": 0}
            try:
                model.fit(data, validation_data=data.take(1), callbacks=callbacks, **options)
            except (KeyboardInterrupt, SystemExit, ZeroDivisionError) as error:
                events.append(f"raises {error!r}")
    return "\n".join(events) + "\n"


@pytest.mark.essential
@pytest.mark.every_stack
@on_ranks(Layout(2, 1, "tensorflow"))
def test_hooks_and_collectives_keep_their_order():
    record = record_scenarios()
    if os.environ.get("TFDIST_TEST_STORE"):
        STORED.write_text(record)
    else:
        assert record.splitlines() == STORED.read_text().splitlines()
