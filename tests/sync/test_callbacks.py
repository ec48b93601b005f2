"""What callbacks see under local steps."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.sync.local_sgd import some_rows, train
from tfdist.callbacks import (
    BatchSizeRamp,
    LearningRateWarmup,
    NoiseScaleMonitor,
    RollbackOnDivergence,
    TrainingReport,
)
from tfdist.errors import IncompatibleFeaturesError
from tfdist.sync import BoundedStaleness, DiLoCo, LocalSGD


def check_the_report_says_how_often_ranks_exchange():
    kernel, others = 6 * 5, 5 + 5 + 1  # which are the two fragments
    # How often, and how many weights an epoch of 7 steps sends: of fragments, one after the steps
    # 2, 4 and 6, and both at its end.
    for sync, exchanges, staleness, weights in (
        (LocalSGD(3), 9, 0, 3 * (kernel + others)),
        (DiLoCo(4, fragments=2), 18, 0, 3 * kernel + 2 * others),
        (BoundedStaleness(2), 19 + 3, 2, 7 * (kernel + others)),
    ):
        report = TrainingReport("report")
        train(tfdist.HierarchicalStrategy(sync=sync), callbacks=[report])
        last = report.get_state()["rows"][-1]
        assert (last["exchanges"], last["staleness"]) == (exchanges, staleness)
        assert last["exchange_s"] > 0
        # And a few numbers: samples, and the loss.
        assert 0 <= 7 * last["handed_bytes"] - 4 * weights < 100, (sync, last)


def check_batch_sizes_and_learning_rates_are_global():
    strategy = tfdist.HierarchicalStrategy(sync=LocalSGD(3))
    with strategy.scope():
        model = keras.Sequential([keras.Input((6,)), keras.layers.Dense(1)])
        model.compile(keras.optimizers.SGD(0.1), "mse")
    rows = tf.data.Dataset.from_tensor_slices(some_rows(48))
    callbacks = [BatchSizeRamp({1: 2}), LearningRateWarmup(epochs=1, start=0.5)]
    history = model.fit(
        tfdist.data.rampable(rows, 8), epochs=2, shuffle=False, verbose=0, callbacks=callbacks
    ).history
    assert history["batch_size"] == [8, 16]
    assert float(np.array(model.optimizer.iterations)) == 6 + 3


def check_per_step_callbacks_are_refused():
    for callback in (RollbackOnDivergence(), NoiseScaleMonitor(), keras.callbacks.TerminateOnNaN()):
        with refused(
            IncompatibleFeaturesError, sync="LocalSGD", per_step_callback=type(callback).__name__
        ):
            train(tfdist.HierarchicalStrategy(sync=LocalSGD(3)), callbacks=[callback])


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_callbacks_under_local_steps():
    check_the_report_says_how_often_ranks_exchange()
    check_batch_sizes_and_learning_rates_are_global()
    check_per_step_callbacks_are_refused()
