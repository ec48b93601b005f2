"""Steps that are written for one process give its result, whatever they do with the batch."""

import logging
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.step.global_batch.custom_steps import check_masked_dataset
from tests.support.step.global_batch.losses import contrastive, mixed_in_a_branch, Towers
from tests.support.step.global_batch.operations import INDIRECT, neighbors
from tests.support.steps import (
    assert_as_one_process,
    BATCH,
    CHANGES,
    errors,
    GRAPH_LOSSES,
    KERAS_3,
    logged,
    LOSSES,
    reports_of,
    train_heads,
    X,
    Y,
)
from tests.support.training import dense
from tfdist.errors import UnsupportedStepError, UsageError


def penalty_through_a_map(y, p, layer):
    with tf.GradientTape() as tape:
        tape.watch(p)
        scores = tf.vectorized_map(tf.sin, p) * p
    return tf.reduce_mean(tape.gradient(scores, p) ** 2)


ACROSS_SAMPLES = {
    "penalty_through_a_map": penalty_through_a_map,
    "maps_in_a_loop": lambda y, p, layer: tf.reduce_mean(
        [tf.vectorized_map(lambda x: x**power, p) for power in (1, 2)]
    ),
    "map_with_weights": lambda y, p, layer: tf.reduce_mean(tf.map_fn(lambda x: x + layer.bias, p)),
    "contrastive": contrastive,
    "neighbors": neighbors,
    "first": lambda y, p, layer: tf.reduce_sum(tf.slice(p, [0, 0], [1, -1]) ** 2),
    "cox": lambda y, p, layer: tf.reduce_mean(tf.math.cumulative_logsumexp(p, axis=0) - p),
    "hardest": lambda y, p, layer: tf.reduce_mean(tf.sort(errors(y, p))[-3:]),
    "by_position": lambda y, p, layer: tf.reduce_mean(
        errors(y, p) * tf.cast(tf.range(tf.shape(p)[0]), tf.float32) / BATCH
    ),
    "branch": lambda y, p, layer: tf.cond(
        tf.reduce_max(y) > 1.9, lambda: contrastive(y, p, layer), lambda: tf.reduce_mean(p**2)
    ),
    "mixed_in_a_branch": mixed_in_a_branch,
    "python": lambda y, p, layer: tf.ensure_shape(
        tf.py_function(tf.reduce_max, [errors(y, p)], tf.float32), []
    ),
}


def modes(strategy):
    return {report.mode for report in reports_of(strategy)}


@pytest.mark.every_stack
@on_ranks(Layout(2, 1, "tensorflow"))
@mock.patch("tfdist.step.global_batch.reports._COSTLY_BYTES", 0)
def test_a_contrastive_loss_logs_each_gather_once():
    strategy = tfdist.HierarchicalStrategy()
    with logged(logging.INFO) as lines, logged() as warnings:
        assert_as_one_process(strategy, "gathers", lambda: train_heads({"cost": contrastive}))
    assert not warnings
    assert len(lines) == strategy.is_chief
    line = contrastive.__code__.co_firstlineno + 1
    assert all("8 bytes per sample" in text and f"losses.py:{line}" in text for text in lines)
    assert reports_of(strategy)[0].sharded_fraction == 1


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_losses_that_look_across_samples():
    strategy = tfdist.HierarchicalStrategy()
    losses = ACROSS_SAMPLES | INDIRECT
    del losses["filtered_in_a_function"]  # NaN for the last batch
    assert_as_one_process(strategy, "across samples", lambda: train_heads(losses))
    assert modes(strategy) == {"partitioned"}


@pytest.mark.slow
@on_ranks(Layout(1, 3))
def test_losses_of_all_conventions():
    strategy = tfdist.HierarchicalStrategy()
    losses = LOSSES | GRAPH_LOSSES | dict.fromkeys(CHANGES, LOSSES["mean"])
    with logged() as warnings:
        assert_as_one_process(strategy, "global conventions", lambda: train_heads(losses, CHANGES))
    assert not warnings
    assert modes(strategy) == {"partitioned"}


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_an_eager_step_runs_on_the_whole_batch_and_warns_once():
    strategy = tfdist.HierarchicalStrategy()
    losses = ACROSS_SAMPLES | {name: LOSSES[name] for name in ("guide", "keras_and_sum")}
    losses["numpy"] = lambda y, p, layer: tf.reduce_mean((p - np.median(y.numpy())) ** 2)
    with logged() as warnings:
        assert_as_one_process(strategy, "eager", lambda: train_heads(losses, run_eagerly=True))
    assert len(warnings) == strategy.is_chief
    assert all("no speed-up" in warning and "run_eagerly" in warning for warning in warnings)


class Queue(keras.layers.Layer):
    """Compares each sample with the last twelve."""

    def build(self, shape):
        self.queue = self.add_weight(name="q", shape=(12, 2), initializer="ones", trainable=False)

    def call(self, x, training=False):
        nearest = tf.reduce_max(tf.matmul(x, self.queue, transpose_b=True), 1, keepdims=True)
        if training:
            self.queue.assign(tf.concat([x, self.queue], 0)[:12])
        return x + 0.1 * nearest


def train_layers(*layers, data=None, **compiled):
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((4,)), dense(2, 1), *layers])
    model.compile(keras.optimizers.Adam(0.01), "mse", metrics=["mae"], **compiled)
    if data is None:
        data = tf.data.Dataset.from_tensor_slices((X, Y)).batch(BATCH)
    results = model.fit(data, validation_data=data, shuffle=False, verbose=0).history
    results["predictions"] = model.predict(data, verbose=0)
    return results | dict(enumerate(model.get_weights()))


@pytest.mark.slow
@on_ranks(Layout(3, 1, "mpi"))
def test_layers_that_store_or_compare_samples():
    strategy = tfdist.HierarchicalStrategy()
    assert_as_one_process(
        strategy, "queue", lambda: train_layers(Queue(), Towers(), steps_per_execution=2)
    )
    assert_as_one_process(
        strategy,
        "axis 0",
        lambda: train_layers(keras.layers.Activation("tanh"), keras.layers.Softmax(0)),
    )
    assert modes(strategy) == {"partitioned"}


class Reshaped(keras.layers.Layer):
    def __init__(self, batch_size=None):
        super().__init__()
        self.batch_size = batch_size

    def compute_output_shape(self, shape):
        return shape

    def call(self, x):
        size = self.batch_size or x.shape[0] or 1
        return tf.reshape(x, [size, 2]) / (1 if self.batch_size else size)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_static_batch_sizes():
    def train(size):
        data = tf.data.Dataset.from_tensor_slices((X, Y)).batch(BATCH, drop_remainder=True)
        return train_layers(Reshaped(size), data=data)

    strategy = tfdist.HierarchicalStrategy()
    for size in (None, BATCH):
        assert_as_one_process(strategy, ("static", size), lambda size=size: train(size))
    assert {(report.mode, *report.gathers) for report in reports_of(strategy)} == {("partitioned",)}

    with strategy.scope(), pytest.raises(UnsupportedStepError, match="loss_reduction"):
        train(BATCH // 2)
    for_replicas = tfdist.HierarchicalStrategy(loss_reduction="mean")
    assert_as_one_process(for_replicas, ("static", BATCH), lambda: train(BATCH // 2))

    if KERAS_3:  # rank 0 has four samples of both batches
        with strategy.scope():
            model = keras.Sequential([keras.Input((2,)), Reshaped()])
        expected = np.concatenate([Y[:8] / 8, Y[8:15] / 7])
        np.testing.assert_allclose(model.predict(Y[:15], batch_size=8, verbose=0), expected, 1e-6)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_ranks_stay_on_one_plan():
    strategy = tfdist.HierarchicalStrategy()
    is_chief = strategy.is_chief

    def logging_on_rank_0(y, p, layer):
        loss = tf.reduce_mean(errors(y, p)) + tf.reduce_sum(layer.kernel**2)
        selected = p[y > 0]
        loss += tf.reduce_sum(selected**2) / BATCH
        if is_chief:
            tf.print(selected - y[y > 0])
            tf.print(loss, tf.sqrt(loss), p[0], tf.reduce_max(p), tf.timestamp())
            norm = tf.norm(p)
            tf.cond(loss > 0, lambda: tf.print(norm, tf.sqrt(loss)), tf.no_op)
        return loss

    assert_as_one_process(strategy, "logging", lambda: train_heads({"cost": logging_on_rank_0}))

    def predict():
        model = keras.Sequential([keras.Input((4,)), dense(2, 1), Towers()])
        return {size: model.predict(X[:4], batch_size=size, verbose=0) for size in (1, 2)}

    assert_as_one_process(strategy, "sizes 1 and 2", predict)


def scaled_rows(rows, scale):
    return tf.py_function(lambda x, factor: factor * tf.sin(x), [rows, scale], tf.float32)


@pytest.mark.slow
@on_ranks(Layout(1, 3))
def test_a_function_that_is_declared_per_sample_is_not_gathered():
    def train():
        is_distributed = tf.distribute.has_strategy()
        function = tfdist.per_sample(scaled_rows) if is_distributed else scaled_rows

        def declared(y, p, layer):
            rows = tf.ensure_shape(function(p, 1 + layer.bias), [None, 2])
            return tf.reduce_mean(errors(y, rows))

        def taken(y, p, layer):
            return tf.reduce_mean(tf.gather(p, tf.argmax(y, 1), batch_dims=1) ** 2)

        def mapped(y, p, layer):
            return tf.reduce_mean(errors(tf.vectorized_map(tf.sin, y), tf.map_fn(tf.cumsum, p)))

        def aligned(y, p, layer):
            ones = tf.ones(tf.shape(y)[:1], tf.int32)
            logits = tf.stack([p, y], 1)
            return tf.reduce_mean(tf.nn.ctc_loss(ones[:, None], logits, ones, 2 * ones, False))

        return train_heads({loss.__name__: loss for loss in (declared, taken, mapped, aligned)})

    strategy = tfdist.HierarchicalStrategy()
    assert_as_one_process(strategy, "per sample", train)
    summaries = {(report.mode, *report.gathers) for report in reports_of(strategy)}
    assert summaries == {("partitioned",)}, summaries

    misuses = {
        "weights as": lambda y, p, layer: tfdist.per_sample(lambda x: x + layer.bias)(p),
        "one row for each sample": lambda y, p, layer: tfdist.per_sample(tf.reduce_mean)(p),
        "as dense arguments": lambda y, p, layer: tfdist.per_sample(lambda x: x - y)(p),
    }
    for message, loss in misuses.items():
        with strategy.scope(), pytest.raises(UsageError, match=message):
            train_heads({"cost": loss})


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_masks_and_positions_are_not_gathered():
    def masked(y, p, layer):
        return tf.reduce_sum((p[y > 0.5] - y[y > 0.5]) ** 2) / BATCH

    def chosen(y, p, layer):
        coordinates = tf.stack([tf.range(tf.shape(p)[0]), tf.argmax(y, 1, tf.int32)], 1)
        return tf.reduce_mean(tf.gather_nd(p, coordinates) ** 2)

    def largest(y, p, layer):
        return tf.reduce_mean(tf.math.top_k(p - y).values ** 2)

    strategy = tfdist.HierarchicalStrategy()
    losses = {loss.__name__: loss for loss in (masked, chosen, largest)}
    assert_as_one_process(strategy, "positions", lambda: train_heads(losses))
    summaries = {(report.mode, *report.gathers) for report in reports_of(strategy)}
    assert summaries == {("partitioned",)}, summaries
    assert_as_one_process(strategy, "positions", lambda: train_heads(losses, jit_compile=True))


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_with_a_loss_reduction_an_eager_step_sees_only_its_shard():
    predictions = []

    def summed(y, p, layer):
        predictions.append(p)
        return tf.reduce_sum(errors(y, p)) / BATCH

    strategy = tfdist.HierarchicalStrategy(loss_reduction="sum")
    assert_as_one_process(
        strategy, "shard", lambda: train_heads({"cost": summed}, run_eagerly=True)
    )
    assert max(map(len, predictions)) == BATCH // 2


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_the_results_of_metrics_need_no_all_reduce_of_their_own():
    def count_all_reduces(*, partition_steps):
        strategy = tfdist.HierarchicalStrategy(partition_steps=partition_steps)
        group = strategy.extended.group
        with (
            strategy.scope(),
            mock.patch.object(group, "all_reduce", wraps=group.all_reduce) as spy,
        ):
            model = keras.Sequential([keras.Input((4,)), dense(2, 1)])
            model.add(keras.layers.Lambda(tf.sigmoid))
            metrics = ["accuracy", keras.metrics.Precision(), keras.metrics.AUC()]
            model.compile("sgd", "binary_crossentropy", metrics=metrics)
            model.evaluate(X[:BATCH], Y[:BATCH] > 0, batch_size=BATCH, verbose=0)
        return spy.call_count

    assert 0 < count_all_reduces(partition_steps=True) <= count_all_reduces(partition_steps=False)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_mask_from_the_labels_of_a_dataset_is_not_gathered():
    check_masked_dataset()
