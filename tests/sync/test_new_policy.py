"""A new sync policy is one file, here `epoch_averaging.py`, and one line of registration."""

import keras
import numpy as np
import pytest

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.sync.local_sgd import some_rows
from tests.sync.epoch_averaging import EpochAveraging, EpochAveragingPolicy
from tfdist.errors import InvalidArgumentError, UsageError
from tfdist.sync import DiLoCo, LocalSGD
from tfdist.sync.policies.base import LocalStepPolicy
from tfdist.sync.policies.registry import POLICIES, policy_for


def numpy_twin(x, y, epochs, rate, shrink):
    """Each of two ranks takes its half of each batch of 8 samples."""
    kernel = np.ones((6, 1))
    for _ in range(epochs):
        local = [kernel, kernel]
        for first in range(0, len(x), 4):
            inputs = x[first : first + 4]
            targets = y[first : first + 4]
            rank = first // 4 % 2
            local[rank] = local[rank] - rate * 2 * inputs.T @ (inputs @ local[rank] - targets) / 4
        kernel = shrink * np.mean(local, axis=0)
    return kernel


@pytest.mark.essential
@on_ranks(Layout(2, 1, "mpi"))
def test_a_policy_is_refused_until_it_is_registered_and_then_trains():
    with refused(InvalidArgumentError, sync="EpochAveraging"):
        tfdist.HierarchicalStrategy(sync=EpochAveraging(shrink=0.9))

    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setitem(POLICIES, EpochAveraging, EpochAveragingPolicy)
        strategy = tfdist.HierarchicalStrategy(sync=EpochAveraging(shrink=0.9))
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((6,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="ones")]
        )
        model.compile(keras.optimizers.SGD(0.05), "mse")
    x, y = some_rows(32)
    model.fit(x, y, batch_size=8, epochs=3, shuffle=False, verbose=0)
    np.testing.assert_allclose(model.get_weights()[0], numpy_twin(x, y, 3, 0.05, 0.9), atol=1e-6)
    assert strategy.extended.runner.sync.exchanges == 3


def test_a_subclass_inherits_the_policy_of_its_base():
    assert policy_for(DiLoCo()) is POLICIES[LocalSGD]


def test_a_policy_that_exchanges_nothing_is_refused():
    with refused(UsageError, policy="Empty"):
        type("Empty", (LocalStepPolicy,), {})(EpochAveraging(shrink=1), runner=None)
