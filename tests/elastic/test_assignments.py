"""An elastic job compares what its ranks assign between steps, also after a worker has joined."""

import signal
import time

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tfdist.errors import RankMismatchError

X = np.ones((16, 1), "float32")


@pytest.mark.slow
@on_ranks(Layout(1, 1, "tensorflow", most=2), Layout(3, 1, "tensorflow", lost=(2,)), timeout_s=90)
def test_all_ranks_must_set_the_rate_after_a_join_or_a_loss():
    strategy = tfdist.distribute()
    # A worker that joins receives rank 0's.
    teacher = tf.Variable(2.0 if strategy.extended.group.is_joining else 1.0)
    beta = tf.Variable(1.0, trainable=False)
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", lambda y, p: beta * tf.square(teacher * y - p))

    class Anneal(keras.callbacks.Callback):
        def on_train_batch_begin(self, batch, logs=None):
            step = int(model.optimizer.iterations)
            if this_rank() == 2 and step == 6:
                signal.raise_signal(signal.SIGKILL)
            if strategy.size != 2:
                time.sleep(0.05)
                self.last_step = step + 12
            beta.assign(1 / (1 + step))
            if step < self.last_step or batch == 0:  # an epoch begins with rank 0's rate
                # Only several of these changes together exceed rounding.
                model.optimizer.learning_rate.assign(0.01 * (1 - 3e-6 * step))
            elif strategy.is_chief:
                model.optimizer.learning_rate.assign(0.5)

    anneal = Anneal()
    anneal.last_step = 12
    with refused(RankMismatchError, differences=...) as caught:
        model.fit(X, X, 4, epochs=100, verbose=0, callbacks=[anneal])
    assert "0.5 on rank 0" in str(caught.value)
    assert strategy.size == 2
    assert float(teacher) == 1
