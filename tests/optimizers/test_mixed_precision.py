import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.training import assert_equal_on_all_ranks
from tfdist import HierarchicalStrategy, mixed_precision
from tfdist._compat.keras_version import KERAS_3
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import DGC, GlobalClip, GradientAccumulation
from tfdist.step.runner import StepRunner

CHECKS = []


def check(function):
    """Adds a function of the strategy to those that run on every rank of every layout."""
    CHECKS.append(function)
    return function


def sgd(**kwargs):
    return keras.optimizers.SGD(0.1, momentum=0.9, **kwargs)


def fit(strategy, optimizer, bad_samples=(), batches=4):
    """A few batches of 16 samples, some of them infinite; returns the model."""
    x = np.random.default_rng(0).normal(size=(16 * batches, 4)).astype("float32")
    y = x.sum(1, keepdims=True)
    x[list(bad_samples)] = np.inf
    initializer = keras.initializers.GlorotUniform(seed=1)
    with strategy.scope():
        hidden = keras.layers.Dense(3, kernel_initializer=initializer)
        model = keras.Sequential(
            [
                keras.Input((4,)),
                hidden,
                keras.layers.Dense(1, kernel_initializer="ones", dtype="float32"),
            ]
        )
        model.compile(optimizer(), "mse")
    model.fit(x, y, batch_size=16, shuffle=False, verbose=0)
    return model


def assert_same_weights(first, second, tolerance=1e-5):
    for mine, other in zip(first.get_weights(), second.get_weights(), strict=True):
        np.testing.assert_allclose(mine, other, atol=tolerance)


@check
def a_scaled_loss_gives_the_same_steps(strategy):
    plain = fit(strategy, sgd)
    for wrap in (
        lambda: LossScaleOptimizer(sgd()),
        lambda: LossScaleOptimizer(GradientAccumulation(GlobalClip(sgd(), global_clipnorm=1e9), 1)),
        lambda: LossScaleOptimizer(DGC(0.1, sparsity=0.0, rampup=())),
    ):
        assert_same_weights(fit(strategy, wrap), plain)


@check
def an_infinity_on_any_replica_makes_all_skip(strategy):
    """Samples 16 to 31 are the second batch; its first sample is the first replica's, its last one
    the last replica's.
    """
    first, last = (
        fit(strategy, lambda: LossScaleOptimizer(sgd()), bad_samples=[row]) for row in (16, 31)
    )
    assert all(np.isfinite(weight).all() for weight in first.get_weights())
    assert_same_weights(last, first)
    for model in (first, last):
        assert model.optimizer.scale == 2.0**14
        assert int(model.optimizer.iterations.numpy()) == 3
        assert_equal_on_all_ranks(strategy, model.get_weights())


@check
def a_skipped_step_leaves_residuals_and_accumulators_unchanged(strategy):
    for wrap, name in (
        (
            lambda: DGC(0.1, sparsity=0.5 if strategy.size == 1 else 0.6, rampup=(), dense_below=0),
            "residual",
        ),
        (lambda: GradientAccumulation(sgd(), 8), "accumulated"),
    ):
        model = fit(
            strategy,
            lambda wrap=wrap: LossScaleOptimizer(wrap(), dynamic_growth_steps=100),
            batches=1,
        )
        inner = model.optimizer.inner_optimizer
        variable = model.trainable_variables[0]
        before = inner.slot(name, variable).numpy()
        weights = model.get_weights()
        assert np.abs(before).sum() > 0
        x = np.ones((16, 4), "float32")
        x[15] = np.inf
        model.fit(x, np.ones((16, 1)), batch_size=16, verbose=0)
        np.testing.assert_array_equal(inner.slot(name, variable).numpy(), before)
        for mine, other in zip(model.get_weights(), weights, strict=True):
            np.testing.assert_array_equal(mine, other)
        assert model.optimizer.scale == 2.0**14


class BatchMean(keras.layers.Layer):
    """Adds a part of the samples' mean, which is NaN where there are none, and so is the gradient
    of the part.
    """

    def build(self, shape):
        self.part = self.add_weight(name="part", shape=(), initializer="ones")

    def call(self, x):
        return x + self.part * tf.reduce_mean(x, 0)


@check
def an_empty_shard_is_no_reason_to_skip(strategy):
    """The gradients that are accumulated for a later all-reduce must be free of its NaN."""
    x = np.random.default_rng(0).normal(size=(17, 4)).astype("float32")
    for inner in (
        lambda: GradientAccumulation(sgd(), 2),
        lambda: DGC(0.01, sparsity=0.6, rampup=(), dense_below=0),
    ):
        # From some weights it would diverge, and be infinite rightly.
        keras.utils.set_random_seed(1)
        with strategy.scope():
            layers = [keras.layers.Dense(3), BatchMean(), keras.layers.Dense(1)]
            model = keras.Sequential([keras.Input((4,)), *layers])
            model.compile(
                LossScaleOptimizer(inner(), dynamic_growth_steps=100),
                lambda t, p: tf.reduce_mean(tf.square(t - p)),
            )
        # The second batch has one sample.
        model.fit(x, x.sum(1, keepdims=True), batch_size=16, epochs=2, shuffle=False, verbose=0)
        assert model.optimizer.scale == 2.0**15
        assert all(np.isfinite(weight).all() for weight in model.get_weights())


@check
def what_compile_puts_around_an_optimizer_is_made_right(strategy):
    mixed_precision.set_global_policy("mixed_float16")
    model = fit(strategy, sgd, bad_samples=[31])
    assert type(model.optimizer) is LossScaleOptimizer
    assert all(np.isfinite(weight).all() for weight in model.get_weights())
    assert_equal_on_all_ranks(strategy, model.get_weights())
    ours = fit(strategy, lambda: LossScaleOptimizer(sgd()), bad_samples=[31])
    assert not isinstance(ours.optimizer.inner_optimizer, LossScaleOptimizer)
    assert_same_weights(model, ours)


@check
def a_scale_that_only_falls_ends_with_an_error_on_every_rank(strategy):
    """It fell to 1e-14 for hours (NVIDIA/DeepLearningExamples#543)."""
    mixed_precision.set_global_policy("mixed_float16")
    x = np.ones((64, 4), "float32")
    x[63] = np.nan
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((4,)), keras.layers.Dense(1, kernel_initializer="ones")]
        )
        model.compile(sgd(), "mse")
    before = model.get_weights()
    with pytest.raises(tf.errors.InvalidArgumentError, match="max_skipped_steps=50"):
        model.fit(x, np.ones((64, 1)), batch_size=64, epochs=60, shuffle=False, verbose=0)
    assert model.optimizer.scale == 1.0
    assert_equal_on_all_ranks(strategy, model.get_weights())
    for mine, other in zip(model.get_weights(), before, strict=True):
        np.testing.assert_array_equal(mine, other)


@pytest.mark.slow(except_for=["mpi-2x2"])
@pytest.mark.essential(only=["mpi-2x2"])
@on_ranks(Layout(2, 1, "mpi"), Layout(2, 2, "mpi"))
def test_in_every_layout():
    strategy = HierarchicalStrategy()
    # What optimizers do by themselves is the same on every backend.
    together = (
        an_infinity_on_any_replica_makes_all_skip,
        a_scale_that_only_falls_ends_with_an_error_on_every_rank,
    )
    for function in CHECKS if strategy.num_replicas_in_sync == 2 else together:
        try:
            function(strategy)
        except BaseException as error:
            raise AssertionError(f"{function.__name__}: {error!r}") from error
        finally:
            mixed_precision.set_global_policy("float32")


def test_the_scale_rises_and_falls():
    w = tf.Variable(0.0)
    optimizer = LossScaleOptimizer(sgd(), initial_scale=4.0, dynamic_growth_steps=2, min_scale=2.0)
    scales = []
    for gradient in (1.0, 1.0, 1.0, np.inf, np.inf, np.inf, np.inf, 1.0, 1.0):
        optimizer.apply_gradients([(tf.constant(gradient), w)])
        scales.append(optimizer.scale)
    assert scales == [4, 8, 8, 4, 2, 2, 2, 2, 4]


def test_compression_residuals_follow_the_loss_scale(monkeypatch):
    factors = []
    monkeypatch.setattr(
        StepRunner, "rescale_residuals", lambda self, factor: factors.append(float(factor))
    )
    weight = tf.Variable(1.0)
    optimizer = LossScaleOptimizer(sgd(), initial_scale=8, dynamic_growth_steps=2)
    optimizer.build([weight])
    for gradient in (np.inf, 1.0, 1.0):
        optimizer.apply_gradients([(tf.constant(gradient), weight)])
    # Keras 2 divides gradients before they are compressed.
    assert factors == ([0.5, 1, 2] if KERAS_3 else [])
    factors.clear()
    LossScaleOptimizer(GradientAccumulation(sgd(), 2)).apply_gradients(
        [(tf.constant(np.inf), weight)]
    )
    assert factors == []  # and so does accumulation


def test_only_skipped_steps_in_a_row_end_training():
    w = tf.Variable(0.0)
    optimizer = LossScaleOptimizer(sgd(), max_skipped_steps=3)
    for gradient in (np.inf, np.inf, 1.0, np.inf, np.inf):
        optimizer.apply_gradients([(tf.constant(gradient), w)])
    with pytest.raises(tf.errors.InvalidArgumentError, match="max_skipped_steps=3"):
        optimizer.apply_gradients([(tf.constant(np.inf, tf.float32), w)])


@pytest.mark.slow
def test_keras_own_file_is_read(tmp_path):
    mixed_precision.set_global_policy("mixed_float16")
    try:
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        model.compile(sgd(), "mse")
        model.fit(np.ones((8, 4)), np.ones((8, 1)), verbose=0)
        with HierarchicalStrategy().scope():
            again = keras.models.clone_model(model)
            again.compile(sgd(), "mse")
        again.fit(np.ones((8, 4)), np.ones((8, 1)), verbose=0)
        again.save(tmp_path / "ours.keras")
        assert (
            keras.models.load_model(tmp_path / "ours.keras").optimizer.inner_optimizer.momentum
            == 0.9
        )
    finally:
        mixed_precision.set_global_policy("float32")


@pytest.mark.parametrize(
    ("make", "kind", "facts"),
    [
        (
            lambda: mixed_precision.set_global_policy("float16"),
            InvalidArgumentError,
            {"policy": "float16"},
        ),
        (
            lambda: LossScaleOptimizer(sgd(), initial_scale=0.0),
            InvalidArgumentError,
            {"initial_scale": 0.0},
        ),
        (
            lambda: LossScaleOptimizer(sgd(), dynamic_growth_steps=0),
            InvalidArgumentError,
            {"dynamic_growth_steps": 0},
        ),
        (
            lambda: LossScaleOptimizer(sgd(), min_scale=-1.0),
            InvalidArgumentError,
            {"min_scale": -1.0},
        ),
        (
            lambda: LossScaleOptimizer(sgd(), max_skipped_steps=0),
            InvalidArgumentError,
            {"max_skipped_steps": 0},
        ),
        (
            lambda: LossScaleOptimizer(LossScaleOptimizer(sgd())),
            UnsupportedError,
            {"inner_optimizer": "LossScaleOptimizer"},
        ),
    ],
)
def test_wrong_arguments(make, kind, facts):
    with refused(kind, **facts):
        make()


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 sums before it decides")
@on_ranks(Layout(1, 2))
def test_keras_own_class_is_refused_in_a_custom_training_loop():
    strategy = HierarchicalStrategy()
    with strategy.scope():
        w = tf.Variable(1.0)
        optimizer = keras.optimizers.LossScaleOptimizer(sgd())
        optimizer.build([w])
    with pytest.raises(UnsupportedError, match=r"tfdist.mixed_precision.LossScaleOptimizer\(SGD"):
        strategy.run(lambda: optimizer.apply_gradients([(tf.constant(1.0), w)]))
