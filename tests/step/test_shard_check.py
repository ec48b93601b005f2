"""Without a global batch, a step gives one process's result on shards, or is refused."""

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.step.global_batch.losses import Towers
from tests.support.steps import assert_as_one_process, BATCH, LOSSES, train_heads, X, Y
from tests.support.training import dense
from tfdist.errors import UnsupportedStepError


class Applying(keras.layers.Layer):
    def __init__(self, function):
        super().__init__()
        self.function = function
        self.state = self.add_weight(name="state", shape=(), initializer="zeros", trainable=False)

    def compute_output_shape(self, shape):
        return shape

    def call(self, x):
        return self.function(self, x)


def penalized(reduce):
    def function(layer, x):
        layer.add_loss(reduce(x**2))
        return tf.sin(x)

    return Applying(function)


def counting(layer, x):
    layer.state.assign_add(tf.reduce_sum(x))
    return x


def train(*layers, optimizer="sgd", **compiled):
    """Trains on batches that each replica reads for itself."""
    model = keras.Sequential([keras.Input((4,)), dense(2, 1, activity_regularizer="l2"), *layers])
    model.compile(optimizer, "mse", **compiled)
    data = tf.data.Dataset.from_tensor_slices((X[:20], Y[:20]))
    strategy = tf.distribute.get_strategy()
    batches = data.batch(BATCH)
    if tf.distribute.has_strategy():
        batches = strategy.distribute_datasets_from_function(lambda _: data.batch(BATCH // 2))
    model.fit(batches, steps_per_epoch=2, shuffle=False, verbose=0)
    return dict(enumerate(model.get_weights()))


@pytest.mark.every_stack
@on_ranks(Layout(1, 2))
def test_layers_that_keep_samples_apart_run_on_shards():
    def layers():
        return penalized(tf.reduce_mean), keras.layers.Dropout(1e-9), dense(2, 2)

    assert_as_one_process(tfdist.HierarchicalStrategy(), "apart", lambda: train(*layers()))


@pytest.mark.slow
@pytest.mark.versioned
@on_ranks(Layout(1, 2))
def test_layers_that_need_the_batch_are_refused():
    tfdist.distribute()
    for eager in (False, True):
        for layer, message in (
            (Towers(), "combines different samples"),
            (Applying(lambda _, x: x - tf.reduce_mean(x, 0)), "by Mean at .*test_shard_check.py"),
            (Applying(lambda _, x: x / tf.cast(tf.shape(x)[0], x.dtype)), "different samples"),
            (Applying(counting), "different samples"),
            (penalized(tf.reduce_sum), "may not be a mean"),
            (penalized(lambda x: tf.reduce_mean(x) ** 2), "may not be a mean"),
        ):
            with pytest.raises(UnsupportedStepError, match=message):
                train(layer, run_eagerly=eager)


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_a_custom_step_needs_a_loss_reduction():
    def train_custom():
        return train_heads({"cost": LOSSES["mean"]})

    with tfdist.HierarchicalStrategy(partition_steps=False).scope():
        with pytest.raises(UnsupportedStepError, match=r"its own train_step.*loss_reduction"):
            train_custom()
        with pytest.raises(UnsupportedStepError, match="may not be a mean"):
            train(penalized(tf.reduce_sum))
    strategy = tfdist.HierarchicalStrategy(partition_steps=False, loss_reduction="mean")
    assert_as_one_process(strategy, "custom on shards", train_custom)


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_an_optimizer_that_reads_gradients_is_refused():
    class Clipping(keras.optimizers.SGD):
        def apply_gradients(self, pairs, **kwargs):
            return super().apply_gradients([(tf.clip_by_norm(g, 1.0), w) for g, w in pairs])

    tfdist.distribute()
    with pytest.raises(UnsupportedStepError, match="optimizer's own method"):
        train(optimizer=Clipping())
