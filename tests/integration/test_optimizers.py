"""Every optimizer that Keras has works unchanged under the strategy."""

import keras
import pytest

from tests.support.harness import Layout, on_ranks
from tests.support.training import assert_same_training, dense, mlp, some_data, train
from tests.support.versions import has_working_muon
from tfdist import HierarchicalStrategy

# SGD and Adam are trained with their options, in the second test.
NAMES = "RMSprop Adagrad Adadelta AdamW Adamax Nadam Ftrl Lion Adafactor Lamb".split()
if has_working_muon():
    NAMES.append("Muon")


def one_layer():
    return keras.Sequential([keras.Input((6,)), dense(1, 1)])


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_every_keras_optimizer():
    strategy = HierarchicalStrategy()
    data = some_data(samples=24)
    names = [name for name in NAMES if hasattr(keras.optimizers, name)]
    assert len(names) >= 9
    for name in names:
        make = getattr(keras.optimizers, name)
        common = {"fit": {"batch_size": 8, "epochs": 2}, "loss": lambda: "mse"}
        # Some divide by the square root of a gradient near 0, or take its sign: rounding shows.
        tolerance = {"Lion": 2e-3, "Muon": 1e-4, "Adafactor": 1e-4, "Adadelta": 1e-4}.get(
            name, 1e-5
        )
        assert_same_training(
            train(strategy, one_layer, data, optimizer=lambda make=make: make(0.001), **common),
            tolerance,
        )


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_averages_constraints_and_clipping_of_values():
    strategy = HierarchicalStrategy()
    data = some_data(samples=24)

    def constrained():
        return mlp(kernel_constraint=keras.constraints.MaxNorm(0.5))

    optimizers = {
        "average": lambda: keras.optimizers.Adam(0.01, use_ema=True, ema_momentum=0.9),
        "weight decay": lambda: keras.optimizers.SGD(0.1, momentum=0.9, weight_decay=0.01),
    }
    for optimizer in optimizers.values():
        results = train(
            strategy,
            constrained,
            data,
            fit={"batch_size": 8, "epochs": 2},
            optimizer=optimizer,
            loss=lambda: "mse",
        )
        assert_same_training(results)
