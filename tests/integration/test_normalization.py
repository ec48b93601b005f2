"""`Normalization` computes with constants derived from its variables, which must be refreshed with
them.
"""

import keras
import numpy as np
import pytest

from tests.support.harness import Layout, on_ranks
from tfdist import HierarchicalStrategy
from tfdist.pipeline import PipelineModel

X = np.random.default_rng(0).normal(5.0, 3.0, size=(32, 4)).astype("float32")


def build():
    return keras.Sequential(
        [
            keras.Input((4,)),
            keras.layers.Normalization(),
            keras.layers.Dense(4, kernel_initializer="identity"),
        ]
    )


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_statistics_of_rank_0_are_broadcast():
    strategy = HierarchicalStrategy()
    with strategy.scope():
        model = build()
        model.compile(keras.optimizers.SGD(0.0), "mse")
    if strategy.is_chief:
        model.layers[0].adapt(X)
    loss = model.fit(X, 0 * X, batch_size=32, verbose=0).history["loss"]
    np.testing.assert_allclose(loss, 1.0, rtol=1e-3)  # the variance of what is normalised

    # The same for statistics that a callback loads.
    with strategy.scope():
        model = build()
        model.compile(keras.optimizers.SGD(0.0), "mse")

    def load(logs):
        if strategy.is_chief:
            model.layers[0].adapt_mean.assign(X.mean(0))
            model.layers[0].adapt_variance.assign(X.var(0))
            model.layers[0].finalize_state()

    callbacks = [keras.callbacks.LambdaCallback(on_train_begin=load)]
    loss = model.fit(X, 0 * X, batch_size=32, verbose=0, callbacks=callbacks).history["loss"]
    np.testing.assert_allclose(loss, 1.0, rtol=1e-3)


@pytest.mark.slow
def test_a_pipeline_keeps_adapted_statistics():
    plain = build()
    plain.layers[0].adapt(X)
    with HierarchicalStrategy().scope():
        model = PipelineModel(plain, 1, balance="parameters")
        model.compile(keras.optimizers.SGD(0.0), "mse")
    loss = model.fit(X, 0 * X, batch_size=32, shuffle=False, verbose=0).history["loss"]
    np.testing.assert_allclose(loss, 1.0, rtol=1e-3)
