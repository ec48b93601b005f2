import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.optimizers.common import apply, some_gradients, some_variables
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import tfdist_reference
from tests.support.training import assert_same_training, mlp, some_data, train
from tfdist import HierarchicalStrategy
from tfdist._compat.optimizers.learning_rate import rate_variable
from tfdist._compat.optimizers.slots import reset_moments
from tfdist.callbacks import GradientNoise, LearningRateWarmup
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import Blend, DGC, GradientAccumulation


def sgd(rate=0.1):
    return keras.optimizers.SGD(rate, momentum=0.9)


def adam(rate=0.01):
    return keras.optimizers.Adam(rate)


def after(optimizer, steps=3):
    variables = some_variables()
    for number in range(steps):
        apply(optimizer, some_gradients(variables, number), variables)
    return [variable.numpy() for variable in variables]


def with_share(share):
    blend = Blend(sgd(), adam())
    blend.second_share.assign(share)
    return blend


@pytest.mark.slow
def test_the_ends_are_the_optimizers_themselves():
    for share, plain in ((0.0, sgd), (1.0, adam)):
        for mine, other in zip(after(with_share(share)), after(plain()), strict=True):
            np.testing.assert_array_equal(mine, other)


def test_an_optimizer_with_share_zero_may_diverge():
    variables = some_variables()
    blend = Blend(sgd(), sgd(3e38))
    apply(blend, [100 * gradient for gradient in some_gradients(variables, 0)], variables)
    assert all(np.isfinite(variable.numpy()).all() for variable in variables)


@pytest.mark.slow
def test_in_between_it_is_the_mean():
    for mine, first, second in zip(
        after(with_share(0.25), 1), after(sgd(), 1), after(adam(), 1), strict=True
    ):
        np.testing.assert_allclose(mine, 0.75 * first + 0.25 * second, rtol=1e-6)


def fitted(optimizer, *callbacks, epochs=2):
    keras.utils.set_random_seed(1)
    model = mlp()
    model.compile(optimizer, "mse")
    model.fit(
        *some_data(),
        batch_size=12,
        epochs=epochs,
        shuffle=False,
        verbose=0,
        callbacks=list(callbacks),
    )
    return model


@pytest.mark.slow
def test_rates_noise_and_restarts_reach_both():
    for share, plain in ((0.0, sgd), (1.0, adam)):
        callbacks = lambda: [LearningRateWarmup(2), GradientNoise(0.1)]  # noqa: E731
        mine = fitted(with_share(share), *callbacks())
        other = fitted(plain(), *callbacks())
        for weight, theirs in zip(mine.get_weights(), other.get_weights(), strict=True):
            np.testing.assert_allclose(weight, theirs, atol=1e-7)
    blend = Blend(adam(), sgd())
    blend.second_share.assign(1.0)
    # With its velocities.
    mine = fitted(blend, LearningRateWarmup(2))
    other = fitted(sgd(), LearningRateWarmup(2))
    for weight, theirs in zip(mine.get_weights(), other.get_weights(), strict=True):
        np.testing.assert_allclose(weight, theirs, atol=1e-7)
    blend = with_share(0.5)
    fitted(blend)
    # A velocity, and two moments.
    assert len(reset_moments(blend, HierarchicalStrategy(), None, ())) == 4 * 3
    assert int(blend.second_optimizer.iterations.numpy()) == 0
    first, second = (
        float(rate_variable(optimizer).numpy())
        for optimizer in (blend.inner_optimizer, blend.second_optimizer)
    )
    blend.learning_rate = 100 * first  # as a callback does, between two steps
    again = Blend.from_config(blend.get_config())
    again.apply_gradients([(tf.constant(1.0), tf.Variable(1.0))])
    assert float(rate_variable(again.second_optimizer).numpy()) == pytest.approx(100 * second)


@pytest.mark.parametrize(
    ("make", "kind", "facts", "hint"),
    [
        (
            lambda: Blend(GradientAccumulation(sgd(), 2), adam()),
            InvalidArgumentError,
            {"optimizer": "GradientAccumulation"},
            "GradientAccumulation(Blend(",
        ),
        (
            lambda: Blend(sgd(), LossScaleOptimizer(adam())),
            InvalidArgumentError,
            {"optimizer": "LossScaleOptimizer"},
            "LossScaleOptimizer(Blend(",
        ),
        (lambda: Blend(sgd(), DGC(0.1)), InvalidArgumentError, {"optimizer": "DGC"}, ""),
        (
            lambda: Blend(keras.optimizers.SGD(0.1, use_ema=True), adam()),
            InvalidArgumentError,
            {"optimizer": "SGD"},
            "use_ema",
        ),
        (
            lambda: Blend(keras.optimizers.SGD(0.0), adam()),
            InvalidArgumentError,
            {"learning_rate": 0.0},
            "",
        ),
        (
            lambda: Blend(sgd(), sgd(keras.optimizers.schedules.ExponentialDecay(0.1, 1, 0.5))),
            UnsupportedError,
            {"learning_rate": "ExponentialDecay"},
            "",
        ),
        (lambda: Blend(sgd(), "adam"), InvalidArgumentError, {"optimizer": "adam"}, ""),
    ],
)
def test_wrong_optimizers(make, kind, facts, hint):
    with refused(kind, **facts) as caught:
        make()
    assert hint in str(caught.value)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_equal_to_one_process():
    strategy = HierarchicalStrategy()
    fit = {"batch_size": 8, "epochs": 2}
    results = train(
        strategy,
        mlp,
        some_data(samples=43),
        fit=fit,
        optimizer=lambda: with_share(0.3),
        loss=lambda: "mse",
        reference=tfdist_reference,
    )
    assert_same_training(results, 1e-5)
