"""Tensors reach other ranks; callback state that cannot is refused by name, and the job
continues.
"""

import fractions
import logging
import os
import signal
import time
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tfdist.cluster.launch import STATE_REFUSED
from tfdist.comm.serialization import dumps, loads
from tfdist.comm.tensor_codecs import TENSOR_CODECS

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
