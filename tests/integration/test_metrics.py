"""Metrics equal those of one process, whatever their state is."""

from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.integration.metrics import METRICS, worst
from tests.support.steps import assert_as_one_process, BATCH, errors, logged, X, Y
from tests.support.training import dense
from tfdist.integration.losses import metrics as patched


def median(y, p):
    return np.median(np.abs(y.numpy() - p.numpy()))


def measure(metrics, evaluates=True, **compiled):
    model = keras.Sequential([keras.Input((4,)), dense(2, 1)])
    model.compile(keras.optimizers.SGD(0.1), "mse", metrics=metrics, **compiled)
    history = model.fit(X, Y, batch_size=9, epochs=2, shuffle=False, verbose=0).history
    if not evaluates:
        return history
    return history | {
        f"evaluated {name}": value
        for name, value in model.evaluate(X, Y, 8, verbose=0, return_dict=True).items()
    }


@pytest.mark.slow
@on_ranks(Layout(1, 3), Layout(2, 2, "mpi"))
def test_metrics_of_any_state():
    def eager():
        return measure([median, METRICS["maximum"](), METRICS["plain_count"]()], run_eagerly=True)

    strategy = tfdist.HierarchicalStrategy()
    with logged() as warnings:
        assert_as_one_process(
            strategy, "metrics", lambda: measure([make() for make in METRICS.values()])
        )
        assert_as_one_process(strategy, "eager metrics", eager)
    assert not warnings


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_a_metric_that_adds_sums_gathers_nothing():
    with (
        tfdist.HierarchicalStrategy().scope(),
        mock.patch.object(patched, "_update_once") as gathering,
    ):
        measure([METRICS[name]() for name in ("added", "counted", "per_sample")])
        assert not gathering.called
        measure([METRICS["last"]()], evaluates=False)
        assert gathering.called


class Logging(keras.Sequential):
    def __init__(self, layers):
        super().__init__(layers)
        self.mean = keras.metrics.Mean(name="mean")
        self.weighted = keras.metrics.Mean(name="weighted")
        self.sum = keras.metrics.Sum(name="sum")
        self.steps = keras.metrics.Sum(name="steps")
        self.mae = keras.metrics.MeanAbsoluteError()

    def test_step(self, data):
        y = data[1]
        p = self(data[0])
        positive = tf.reduce_sum(tf.cast(y > 0, tf.int32))
        self.mean.update_state(tf.reduce_sum(errors(y, p)) / BATCH)
        self.weighted.update_state(
            tf.reduce_mean(errors(y, p)), sample_weight=tf.cast(positive, tf.float32)
        )
        self.sum.update_state(tf.reduce_mean(errors(y, p)))
        self.steps.update_state(1)
        self.mae.update_state(y, p)
        logs = {
            metric.name: metric.result()
            for metric in (self.mean, self.weighted, self.sum, self.steps)
        }
        return logs | {
            "renamed": self.mae.result(),
            "positive": positive,
            "samples": tf.shape(y)[0],
            "worst": worst(y, p),
        }


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_what_a_custom_step_logs():
    def evaluate():
        model = Logging([keras.Input((4,)), dense(2, 1)])
        model.compile("sgd")
        return model.evaluate(X[:13], Y[:13], batch_size=BATCH, verbose=0, return_dict=True)

    assert_as_one_process(tfdist.HierarchicalStrategy(), "logs", evaluate)
