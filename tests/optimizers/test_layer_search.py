"""K-FAC finds its layers on the heap, where some objects are incomplete."""

import keras
import numpy as np
import pytest

import tfdist
from tests.support.harness import Layout, on_ranks


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_layer_without_attributes_on_one_rank_is_ignored():
    strategy = tfdist.distribute()
    _incomplete = object.__new__(keras.layers.Dense) if strategy.is_chief else None
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1, kernel_initializer="zeros")])
    model.compile(tfdist.optimizers.KFAC(), "mse")
    losses = model.fit(np.ones((4, 2)), np.ones((4, 1)), epochs=2, verbose=0).history["loss"]
    assert losses[1] < losses[0]
