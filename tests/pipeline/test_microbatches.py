"""Asynchronous schedules in one process: micro-batches, accumulation and weight averages, against
NumPy.
"""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.microbatches import Accumulating, AccumulatingAdam, pipeline, sgd
from tests.support.pipeline.pipeline_model import assert_close, compiled, fit, fit_plain
from tests.support.pipeline.prediction import tanh_chain
from tests.support.training import dense, some_data
from tfdist._compat.keras_version import KERAS_3
from tfdist.errors import InvalidArgumentError
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import GradientAccumulation
from tfdist.pipeline import PipelineModel


@pytest.mark.slow
@on_ranks(Layout(1))
def test_microbatches_and_weight_averages():
    data = some_data(24)
    model = pipeline(4, "spectrain", 2, sgd(use_ema=True, ema_momentum=0.5))
    fit(model, data)
    assert_close(
        model.model.get_weights(), Accumulating(4, "spectrain", 2).trained(data, 2, averaged=True)
    )
    assert int(model.optimizer.iterations.numpy()) == 12
    assert [
        step.experimental_get_tracing_count() for step in model._hidden.runner._compiled.values()
    ] == [1] * 4
    assert PipelineModel.from_config(model.get_config()).async_microbatches == 2
    with refused(InvalidArgumentError, batch_size=1, async_microbatches=2):
        fit(model, data, batch_size=1)
    for schedule, count in (("gpipe", 2), ("stash", 0), ("stash", 1.5)):
        with refused(InvalidArgumentError, async_microbatches=count):
            pipeline(2, schedule, count, None)


@pytest.mark.slow
@on_ranks(Layout(1))
def test_a_changing_loss_scale_xla_and_uneven_microbatches():
    data = some_data(24)
    model = pipeline(
        3,
        "stash",
        3,
        LossScaleOptimizer(sgd(), 2.0, 2),
        steps_per_execution=2,
        jit_compile=True,
    )
    fit(model, data, batch_size=6)
    assert_close(model.model.get_weights(), Accumulating(3, "stash", 3).trained(data, 2))
    model = pipeline(2, "stale", 3, sgd())
    plain = fit_plain(
        "one batch", lambda: compiled(tanh_chain(2), sgd()), some_data(7), batch_size=7
    )
    # One batch has no delay.
    assert_close(fit(model, some_data(7), batch_size=7).values(), plain.history.values())
    assert_close(model.model.get_weights(), plain.get_weights())


@pytest.mark.slow
@on_ranks(Layout(1))
def test_each_stage_accumulates_across_epochs():
    data = some_data(28)
    for count, optimizer in [
        (1, GradientAccumulation(sgd(), 3)),
        *([(2, sgd(gradient_accumulation_steps=3))] if KERAS_3 else []),
    ]:
        fit(model := pipeline(3, "spectrain", count, optimizer), data)
        assert_close(
            model.model.get_weights(),
            Accumulating(3, "spectrain", 3 * count).trained(data, 4 // count),
        )
        assert int(optimizer.iterations.numpy()) == 4


class Overflowing(Accumulating):
    def update(self, k, i, gradients):
        super().update(k, i, [np.nan_to_num(gradient) for gradient in gradients])


@pytest.mark.slow
@on_ranks(Layout(1))
def test_an_overflow_adds_nothing_to_its_update():
    x, y = some_data(28)
    # In the last batch of an update, then in the first.
    data = x, np.where(np.arange(28)[:, None] == 9, np.float32("nan"), y)
    for inner in [
        GradientAccumulation(sgd(), 3),
        *([sgd(gradient_accumulation_steps=3)] if KERAS_3 else []),
    ]:
        fit(model := pipeline(2, "spectrain", 1, LossScaleOptimizer(inner, 64.0)), data)
        assert_close(model.model.get_weights(), Overflowing(2, "spectrain", 3).trained(data, 4))
        assert (model.optimizer.scale, int(inner.iterations.numpy())) == (4, 4)


@pytest.mark.slow
@on_ranks(Layout(1))
def test_adam_counts_the_updates_of_each_stage():
    adam = keras.optimizers.Adam(
        0.01, beta_2=0.99, epsilon=1e-4, **({"gradient_accumulation_steps": 2} if KERAS_3 else {})
    )
    fit(
        model := pipeline(2, "spectrain", 2, adam if KERAS_3 else GradientAccumulation(adam, 2)),
        data := some_data(28),
    )
    assert_close(model.model.get_weights(), AccumulatingAdam(2, "spectrain", 4).trained(data, 2))


def test_ignored_microbatches_are_named_unless_they_are_loaded(caplog):
    model = PipelineModel(tanh_chain(2), ["CPU:0"] * 2, "spectrain", 4, balance=[1, 1])
    assert PipelineModel.from_config(model.get_config()).microbatches == 4
    assert caplog.text.count("async_microbatches") == 1


class MeanPenalty(keras.layers.Layer):
    def call(self, x):
        self.add_loss(tf.reduce_mean(x**2))
        return x


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_an_empty_microbatch_changes_no_statistics_or_losses():
    """Both ranks read the same sample, so two of three micro-batches update the statistics."""

    def build(momentum=0.5):
        layers = [
            keras.layers.Reshape((3, 2)),
            dense(2, 1),
            keras.layers.BatchNormalization(momentum=momentum),
            MeanPenalty(),
        ]
        return keras.Sequential([keras.Input((6,)), *layers, keras.layers.Flatten(), dense(1, 2)])

    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
    data = [tf.data.Dataset.from_tensor_slices(some_data(1)).batch(2).with_options(options)]
    plain = fit_plain("one sample", lambda: compiled(build(0.5**2)), some_data(1))
    expected = plain.history["loss"]
    strategy = tfdist.HierarchicalStrategy(pipelined=2, sync_batch_norm=False, check_input="off")
    for schedule, count in (("gpipe", 1), ("stash", 3)):
        with strategy.scope():
            model = compiled(
                PipelineModel(build(), None, schedule, 3, [2, 4], async_microbatches=count)
            )
        assert_close(fit(model, data, batch_size=None)["loss"], expected)
        assert_close(model.model.get_weights(), plain.get_weights())
