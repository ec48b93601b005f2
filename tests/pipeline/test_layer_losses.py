"""The losses that layers add equal those of plain Keras, or a warning names the layer."""

import re

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.pipeline_model import assert_close, compiled, fit, fit_plain
from tests.support.references import plain_reference
from tests.support.steps import logged
from tests.support.training import dense, some_data
from tfdist._compat.keras_version import KERAS_3
from tfdist.errors import UnsupportedStepError
from tfdist.pipeline import PipelineModel

L = keras.layers
EXACT = {
    "mean": lambda x, w: tf.reduce_mean(x**2) + tf.reduce_sum(w**2),
    "sum": lambda x, w: tf.reduce_sum((x * w) ** 2),
    "sum_over_constant": lambda x, w: tf.reduce_sum(x**2) / 8,
    "sum_over_size": lambda x, w: tf.reduce_sum(x**2) / tf.cast(tf.size(x), x.dtype),
    "mean_times_count": lambda x, w: tf.reduce_mean(x) * tf.cast(tf.shape(x)[0], x.dtype),
    "mean_of_sums": lambda x, w: tf.reduce_mean(tf.reduce_sum(x, 0) * w),
    "sum_of_means": lambda x, w: tf.reduce_sum(tf.reduce_mean(x, 0)),
    "two_sums": lambda x, w: sum([tf.nn.l2_loss(x), tf.reduce_sum(tf.reshape(x, [-1]))]),
    "function": lambda x, w: tf.function(tf.nn.l2_loss, autograph=False)(x),
    "weights": lambda x, w: tf.norm(w),
    "average": lambda x, w: tf.nn.compute_average_loss(x[:, 0]),
    "global_average": lambda x, w: tf.nn.compute_average_loss(x[:, 0], global_batch_size=8),
}
INEXACT = {
    "squared_mean": lambda x, w: tf.reduce_mean(x) ** 2,
    "inactive_hinge": lambda x, w: tf.maximum(tf.reduce_mean(x), -100.0),
    "variance": lambda x, w: tf.math.reduce_variance(x),
    "maximum": lambda x, w: tf.reduce_max(x),
    "pairs": lambda x, w: tf.reduce_mean(tf.matmul(x, x, transpose_b=True)),
    "first_sample": lambda x, w: tf.reduce_mean(tf.slice(x, [0, 0], [1, -1])),
    "filtered": lambda x, w: tf.reduce_mean(x[x > -0.5]),
    "ratio": lambda x, w: tf.reduce_sum(x) / tf.reduce_sum(tf.exp(x)),
    "sum_and_mean": lambda x, w: tf.reduce_sum(x) + tf.reduce_mean(x),
    "sum_and_weights": lambda x, w: tf.reduce_sum(x) + tf.norm(w),
    "weights_over_count": lambda x, w: tf.norm(w) / tf.cast(tf.shape(x)[0], x.dtype),
}
if KERAS_3:
    EXACT["vector"] = lambda x, w: tf.reduce_sum(x**2, 1)
    EXACT["weight_vector"] = lambda x, w: w**2
    EXACT["keras_loss"] = lambda x, w: keras.losses.MeanSquaredError()(tf.ones_like(x), x)
else:
    INEXACT["vector"] = lambda x, w: tf.reduce_sum(x**2, 1)
PENALTIES = EXACT | INEXACT


class Penalty(L.Layer):
    """Adds the penalty of its name, in training only."""

    def build(self, shape):
        self.w = self.add_weight(name="w", shape=shape[-1:], initializer="ones")

    def call(self, x, training=None):
        if training:
            self.add_loss(0.01 * PENALTIES[self.name](x, tf.convert_to_tensor(self.w)))
        return x * self.w


class Summed(L.Layer):
    def call(self, x):
        self.add_loss(0.01 * tf.reduce_sum(x**2))
        return x


class Norm(keras.regularizers.Regularizer):
    def __call__(self, x):
        return tf.norm(x)

    def get_config(self):
        return {}


def penalized(names=EXACT):
    first = dense(3, 1, activation="tanh", activity_regularizer=keras.regularizers.L1L2(0.1, 0.1))
    penalties = [Penalty(name=name) for name in names]
    return keras.Sequential([keras.Input((6,)), first, Summed(), *penalties, dense(1, 2)])


def refused_layers(model):
    """Trains on one batch, and returns the layers whose losses are refused."""
    try:
        fit(compiled(model), some_data(64), batch_size=64, epochs=1)
    except UnsupportedStepError as error:
        return re.findall(r"the losses of (\[.*\])", str(error))
    return []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("stages", "options"),
    [
        (2, {"schedule": "gpipe", "microbatches": 2}),
        (2, {"schedule": "1f1b", "microbatches": 3, "recompute": True}),
        (1, {"schedule": "stash", "async_microbatches": 3}),
    ],
)
def test_means_sums_and_weight_penalties_are_exact(stages, options):
    data = some_data(16)
    plain = fit_plain("layer losses", lambda: compiled(penalized()), data, batch_size=8)
    with logged() as lines:
        model = PipelineModel(penalized(), ["CPU:0"] * stages, balance="parameters", **options)
        history = fit(compiled(model), data, batch_size=8)
    assert not lines
    assert_close(history["loss"], plain.history["loss"])
    assert_close(model.model.get_weights(), plain.get_weights())


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_sums_are_exact_across_ranks():
    """The last batch has one sample, which leaves one of two pipelines without any."""
    data = some_data(6)

    def build():
        return penalized(["sum", "average", "global_average"])

    def train(model, jit=False):
        history = fit(compiled(model, jit_compile=jit), data, batch_size=5, validation_data=data)
        return [history["loss"], history["val_loss"], *model.get_weights()]

    expected = plain_reference("layer losses across ranks", lambda: train(build()))
    for ranks, balance, jit in ((True, [6], False), (2, [3, 3], True)):
        with tfdist.HierarchicalStrategy(pipelined=ranks).scope(), logged() as lines:
            assert_close(train(PipelineModel(build(), 1, "1f1b", 1, balance), jit), expected)
        assert not [line for line in lines if "add_loss" in line]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_eager_evaluation_adds_up_sums():
    def evaluate(model):
        compiled(model, run_eagerly=True)
        return [model.evaluate(*some_data(size), batch_size=5, verbose=0) for size in (8, 6)]

    expected = plain_reference("eager layer losses", lambda: evaluate(penalized([])))
    for ranks, balance in ((True, [3]), (2, [2, 1])):
        with tfdist.HierarchicalStrategy(pipelined=ranks).scope():
            assert_close(evaluate(PipelineModel(penalized([]), 1, "1f1b", 1, balance)), expected)


class EvaluationSum(L.Layer):
    def call(self, x, training=None):
        if not training:
            self.add_loss(tf.reduce_sum(x**2))
        return x


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_sum_that_training_lacks_is_added_up():
    def build():
        return keras.Sequential([keras.Input((6,)), dense(3, 1), EvaluationSum(), dense(1, 2)])

    def evaluate(model, **options):
        return compiled(model, **options).evaluate(*some_data(8), batch_size=5, verbose=0)

    expected = plain_reference("evaluation sum", lambda: evaluate(build()))
    with tfdist.HierarchicalStrategy(pipelined=True).scope():
        for run_eagerly in (False, True):
            model = PipelineModel(build(), 1, "1f1b", 1, [3])
            assert_close(evaluate(model, run_eagerly=run_eagerly), expected)


class NumpyMean(L.Layer):
    """Cannot be traced outside of training."""

    def call(self, x, training=None):
        self.add_loss(tf.reduce_mean(x if training else x.numpy()))
        return x

    def compute_output_shape(self, shape):
        return shape


class EagerMean(L.Layer):
    """Adds its loss only in training and in eager calls."""

    def call(self, x, training=None):
        if training or tf.executing_eagerly():
            self.add_loss(tf.reduce_mean(x))
        return x


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_eager_evaluation_of_what_cannot_be_traced_needs_a_statement():
    layers = [EagerMean, NumpyMean] if KERAS_3 else [EagerMean]

    def build(layer):
        return keras.Sequential([keras.Input((6,)), dense(3, 1), layer(), dense(1, 2)])

    def evaluate(model):
        return compiled(model, run_eagerly=True).evaluate(*some_data(8), batch_size=5, verbose=0)

    references = plain_reference("eager means", lambda: [evaluate(build(cls)) for cls in layers])
    with tfdist.HierarchicalStrategy(pipelined=True).scope():
        with pytest.raises(UnsupportedStepError, match="cannot be traced"):
            evaluate(PipelineModel(build(EagerMean), 1, "1f1b", 1, [3]))
    strategy = tfdist.HierarchicalStrategy(pipelined=True, loss_reduction="mean")
    for layer, expected in zip(layers, references, strict=True):
        with strategy.scope():
            assert_close(evaluate(PipelineModel(build(layer), 1, "1f1b", 1, [3])), expected)


def test_other_losses_are_named():
    model = PipelineModel(penalized([*INEXACT, "sum"]), ["CPU:0"] * 2, "gpipe", 2, "parameters")
    assert refused_layers(model) == [str(sorted(INEXACT))]


@pytest.mark.slow
@pytest.mark.parametrize(("microbatches", "expected"), [(1, []), (2, ["['head']"])])
def test_a_nonlinear_activity_regularizer_is_named_if_batches_are_split(microbatches, expected):
    layers = [
        L.Reshape((3, 2)),
        L.LSTM(2, activity_regularizer="l2"),
        L.BatchNormalization(),
        L.Dropout(0.1),
        L.ActivityRegularization(l1=0.1),
        dense(1, 1, activity_regularizer=Norm(), name="head"),
    ]
    plain = keras.Sequential([keras.Input((6,)), *layers])
    with keras.utils.custom_object_scope({"Norm": Norm}):
        model = PipelineModel(plain, 1, "gpipe", microbatches, "parameters")
    assert refused_layers(model) == expected


def test_a_batch_mean_from_an_earlier_stage_is_not_taken_for_samples():
    class BatchMean(L.Layer):
        def call(self, x):
            return tf.reduce_mean(x, 0, keepdims=True)

    inputs = keras.Input((6,))
    hidden = dense(1, 1)(inputs)
    plain = keras.Model(inputs, hidden + Summed(name="squares")(BatchMean()(hidden)))
    model = PipelineModel(plain, ["CPU:0"] * 2, "gpipe", 2, [2, 2])
    model._hidden.batch_dependence = ""  # which would be refused first
    assert refused_layers(model) == ["['squares']"]
