"""Tensors reach other ranks; callback state that cannot is refused by name, and the job
continues.
"""

import fractions
import logging
import os
import pathlib
import signal
import time
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tfdist.callbacks import CheckpointAndResume, RankZeroOnly
from tfdist.cluster.launch import JOINING, STATE_REFUSED
from tfdist.comm.serialization import dumps, loads
from tfdist.comm.tensor_codecs import TENSOR_CODECS
from tfdist.optimizers import DGC

if keras.__version__ < "3":
    pytest.skip("elastic training needs Keras 3", allow_module_level=True)


def test_tensors_keep_their_types_and_contents():
    dense = [
        tf.constant(1.5, tf.bfloat16),
        tf.constant("a"),
        tf.constant([b"a\0", b""]),
        tf.zeros([0, 2]),
        tf.constant(True),
    ]
    values = [
        *dense,
        tf.ragged.constant([[[1], []], []]),
        tf.RaggedTensor.from_tensor([[1]]),
        tf.sparse.eye(2),
        tf.Variable(2.0),
    ]
    assert repr(loads(dumps(values, TENSOR_CODECS), TENSOR_CODECS)) == repr(values)
    module = tf.Module()
    module.tracked = {"a": [1, (2, [])]}
    assert loads(dumps(module.tracked)) == {"a": [1, (2, [])]}


class Exact(keras.callbacks.Callback):
    """Stops training in the epoch in which a worker has tried to join."""

    was_asked = False

    def get_state(self):
        self.was_asked = True
        return {"share": fractions.Fraction(1, 3)}

    def on_epoch_end(self, epoch, logs=None):
        time.sleep(0.1)
        self.model.stop_training = self.was_asked


@pytest.mark.slow
@on_ranks(Layout(1, 1, "tensorflow", most=2, lost=(1,)))
def test_state_that_cannot_be_sent_is_refused_by_name():
    strategy = tfdist.distribute()
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    # The harness expects a lost rank to die of SIGKILL.
    killed = mock.patch.object(
        os, "_exit", lambda code: signal.raise_signal({STATE_REFUSED: signal.SIGKILL}[code])
    )
    with killed, mock.patch.object(logging.getLogger("tfdist.elastic.recovery"), "error") as error:
        history = model.fit(
            np.ones((8, 2)),
            np.ones((8, 1)),
            batch_size=4,
            epochs=1000,
            verbose=0,
            callbacks=[Exact()],
        )
    assert all(name in error.call_args.args[1] for name in ("Exact", "fractions.Fraction"))
    assert (strategy.size, int(model.optimizer.iterations)) == (1, 2 * len(history.epoch))


class Share(keras.callbacks.Callback):
    """Changes an attribute that cannot be sent."""

    def on_epoch_begin(self, epoch, logs=None):
        self.share = fractions.Fraction(1, epoch + 2)


def fit_until(is_done, *callbacks, optimizer="sgd"):
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(4)])
    model.compile(optimizer, "mse")

    def end_epoch(epoch, logs):
        time.sleep(0.1)
        model.stop_training = is_done()

    callbacks = [*callbacks, keras.callbacks.LambdaCallback(on_epoch_end=end_epoch)]
    model.fit(np.ones((8, 2)), np.ones((8, 4)), 4, epochs=300, verbose=0, callbacks=callbacks)
    assert is_done()
    return model


@pytest.mark.slow
@on_ranks(Layout(1, 1, "tensorflow", most=2, lost=(1,)))
def test_an_attribute_that_cannot_be_sent_is_refused_by_name():
    strategy = tfdist.distribute()
    reason = pathlib.Path("reason")

    def exit_as_expected(code):
        assert code == STATE_REFUSED
        reason.write_text(error.call_args.args[1])
        signal.raise_signal(signal.SIGKILL)

    killed = mock.patch.object(os, "_exit", exit_as_expected)
    with killed, mock.patch.object(logging.getLogger("tfdist.elastic.recovery"), "error") as error:
        fit_until(lambda: reason.exists() or strategy.size == 2, Share())
    assert strategy.size == 1
    assert all(name in reason.read_text() for name in ("Share", "`share`", "Fraction"))


@pytest.mark.slow
@on_ranks(Layout(1, 1, "tensorflow", most=2))
def test_a_worker_joins_without_the_attributes_of_an_excluded_callback():
    strategy = tfdist.distribute()
    excluded = Share()
    checkpoint = CheckpointAndResume("run", exclude=[excluded])
    fit_until(lambda: strategy.size == 2, checkpoint, excluded)


@pytest.mark.slow
@on_ranks(Layout(1, 1, "tensorflow", most=2))
def test_a_worker_joins_without_the_attributes_of_a_callback_on_rank_zero():
    strategy = tfdist.distribute()
    fit_until(lambda: strategy.size == 2, RankZeroOnly(Share()))


@pytest.mark.slow
@on_ranks(Layout(1, 1, "tensorflow", most=2))
def test_a_worker_adopts_the_rule_that_dgc_has_from_a_checkpoint():
    strategy = tfdist.distribute()
    # A worker that joined the first `fit` as it ends would be left out.
    while JOINING in os.environ and not pathlib.Path("first fit has ended").exists():
        time.sleep(0.05)
    fit_until(lambda: True, CheckpointAndResume("run"), optimizer=DGC(flush_momentum=False))
    pathlib.Path("first fit has ended").touch()
    model = fit_until(lambda: strategy.size == 2, CheckpointAndResume("run"), optimizer=DGC())
    assert model.optimizer.flush_momentum is False
