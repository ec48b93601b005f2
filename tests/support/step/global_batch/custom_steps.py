"""A model with a masked loss, and a check that its step is partitioned."""

import keras
import tensorflow as tf

import tfdist
from tests.support.steps import (
    assert_as_one_process,
    BATCH,
    reports_of,
    X,
    Y,
)
from tests.support.training import dense


class SemiSupervised(keras.Sequential):
    def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None):
        return tf.reduce_sum((y_pred[y > 0] - y[y > 0]) ** 2)


def check_masked_dataset():
    def train():
        model = SemiSupervised([keras.Input((4,)), dense(2, 1)])
        model.compile("sgd", jit_compile=False)
        model.fit(tf.data.Dataset.from_tensor_slices((X, Y)).batch(BATCH), shuffle=False, verbose=0)
        return dict(enumerate(model.get_weights()))

    strategy = tfdist.HierarchicalStrategy()
    assert_as_one_process(strategy, "masked dataset", train)
    assert {(report.mode, *report.gathers) for report in reports_of(strategy)} == {("partitioned",)}
