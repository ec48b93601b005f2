"""How a step's mode is decided, reported and stated."""

import inspect

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.steps import replicas, X, Y
from tests.support.training import dense
from tfdist.errors import IncompatibleFeaturesError, InvalidArgumentError, UnsupportedStepError
from tfdist.step.mode import Mode, Reason


def build(function=None, optimizer="adam", **options):
    custom = [keras.layers.Lambda(function, output_shape=(2,))] if function else []
    model = keras.Sequential([keras.Input((4,)), dense(2, 1), *custom])
    model.compile(optimizer, "mse", **options)
    return model


def train(model, batch_size=8):
    model.fit(X[:8], Y[:8], batch_size=batch_size, shuffle=False, verbose=0)
    return model


def summed_over_batch(x):
    return tf.cumsum(x, axis=0)


def divided_by_replicas(x):
    return x / tf.distribute.get_strategy().num_replicas_in_sync


def reading_rank(x):
    return x + getattr(tf.distribute.get_strategy(), "rank", 0)


@pytest.mark.essential
@on_ranks(Layout(1, 2))
def test_the_mode_and_its_reason_are_explained():
    strategy = tfdist.distribute()
    explain = strategy.explain_step
    assert "train_step: direct, because it has only built-in layers" in explain(train(build()))
    assert "whole batch, because it runs eagerly" in explain(train(build(abs, run_eagerly=True)))

    model = build(summed_over_batch)
    assert "has not run yet" in explain(model)
    decision, gather, *_ = explain(train(model)).splitlines()
    assert decision == "Sequential.train_step: partitioned, because it describes the global batch"
    assert gather.startswith("  gathers float32[batch, 2], 8 bytes per sample, for Cumsum")

    model = train(build(divided_by_replicas))
    assert "partitioned, because it describes the global batch" in explain(model)


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_a_stated_mode_refuses_what_has_no_global_batch():
    tfdist.distribute(partition_steps="always")
    with pytest.raises(UnsupportedStepError, match="reads its rank"):
        train(build(reading_rank))
    with refused(IncompatibleFeaturesError, kfac=True):
        train(build(optimizer=tfdist.optimizers.KFAC()))


def test_distribute_has_the_arguments_of_the_strategy():
    parameters = inspect.signature(tfdist.distribute).parameters
    assert parameters == inspect.signature(tfdist.HierarchicalStrategy).parameters
    assert parameters["sync_batch_norm"].default == "auto"
    with pytest.raises(TypeError, match=r"distribute\(\) got an unexpected .* 'shard'"):
        tfdist.distribute(shard=True)
    with refused(InvalidArgumentError, partition_steps="always", loss_reduction="sum"):
        tfdist.distribute(partition_steps="always", loss_reduction="sum")


class DividingStep(keras.Sequential):
    def train_step(self, data):
        with tf.GradientTape() as tape:
            loss = divided_by_replicas(tf.reduce_mean(self(data[0]) ** 2))
        self.optimizer.apply_gradients(zip(tape.gradient(loss, self.weights), self.weights))
        return {}


def with_layers(*layers, cls=keras.Sequential):
    model = cls([keras.Input((4,)), dense(2, 1), *layers])
    model.compile("adam", lambda y, p: tf.abs(y - p))
    return train(model)


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_the_modes_of_ten_scripts():
    def normalized():
        return with_layers(keras.layers.BatchNormalization(), keras.layers.Dropout(0.5))

    def sorting():
        return train(build(lambda x: tf.sort(x, 0)), batch_size=4 * replicas())

    def dividing():
        return with_layers(cls=DividingStep)

    def eager(function=abs):
        return train(build(function, run_eagerly=True))

    def eager_and_printing():
        print(replicas())
        return eager()

    for script, options, mode, reason in [
        (normalized, {"sync_batch_norm": False}, Mode.DIRECT, Reason.BUILT_IN),
        (normalized, {}, Mode.PARTITIONED, Reason.GLOBAL_BATCH),
        (sorting, {}, Mode.PARTITIONED, Reason.GLOBAL_BATCH),
        (dividing, {}, Mode.PARTITIONED, Reason.GLOBAL_BATCH),
        (dividing, {"partition_steps": "always"}, Mode.PARTITIONED, Reason.STATED),
        (eager, {}, Mode.WHOLE_BATCH, Reason.EAGER),
        (eager_and_printing, {}, Mode.WHOLE_BATCH, Reason.EAGER),
        (lambda: train(build(abs, tfdist.optimizers.KFAC())), {}, Mode.DIRECT, Reason.KFAC),
        (lambda: eager(None), {"partition_steps": False}, Mode.DIRECT, Reason.BUILT_IN),
        (lambda: train(build(abs), batch_size=1), {}, Mode.WHOLE_BATCH, Reason.ONE_SAMPLE),
    ]:
        strategy = tfdist.HierarchicalStrategy(**options)
        with strategy.scope():
            explanation = strategy.explain_step(script())
        assert f": {mode}, because it {reason.value}" in explanation, (reason, explanation)
