"""Results that depend on the release of Keras 3 equal those of one process on the same release."""

import keras
import numpy as np
import pytest

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.training import dense
from tfdist._compat.older_keras import check_input
from tfdist.callbacks import step_time
from tfdist.errors import UnsupportedError

pytestmark = pytest.mark.skipif(keras.__version__ < "3", reason="compares releases of Keras 3")

# In batches of 5, shards are unequal, and the last batch leaves a replica empty.
X = np.random.default_rng(0).normal(size=(16, 3)).astype("float32")
Y = X[:, :1] * 2


def regularized_model():
    hidden = dense(4, 1, activation="tanh", activity_regularizer=keras.regularizers.L2(0.1))
    return keras.Sequential([keras.Input((3,)), hidden, dense(1, 2)])


def train(model, **options):
    """Returns the logs, step count and weights after training with accumulation."""
    optimizer = keras.optimizers.SGD(0.05, gradient_accumulation_steps=2)
    model.compile(optimizer, "mse", metrics=["mae", "root_mean_squared_error"], **options)
    history = model.fit(X, Y, batch_size=5, shuffle=False, verbose=0).history
    logs = [history[name][0] for name in sorted(history)]
    logs += model.evaluate(X, Y, batch_size=5, verbose=0)
    weights = [weight.ravel() for weight in model.get_weights()]
    return np.concatenate([logs, [int(optimizer.iterations)], *weights])


def assert_trains_as_one_process(model, **options):
    expected = plain_reference("older Keras", lambda: train(regularized_model()))
    np.testing.assert_allclose(train(model, **options), expected, rtol=1e-5, atol=1e-6)


@pytest.mark.slow
@pytest.mark.every_stack
@on_ranks(Layout(2, 1, "mpi"))
def test_activity_penalties_metrics_and_accumulation():
    tfdist.distribute()
    assert_trains_as_one_process(regularized_model())
    assert_trains_as_one_process(regularized_model(), run_eagerly=True)


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_activity_penalties_in_analyzed_steps():
    for partition_steps in (True, False):
        tfdist.distribute(partition_steps=partition_steps)
        model = regularized_model()
        model.add(keras.layers.Lambda(lambda x: x))
        assert_trains_as_one_process(model)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_activity_penalties_in_pipelines():
    tfdist.distribute(pipelined=True)
    model = tfdist.pipeline.PipelineModel(regularized_model(), schedule="gpipe", microbatches=1)
    assert_trains_as_one_process(model)


@pytest.mark.every_stack
def test_callbacks_count_all_steps_of_an_execution(monkeypatch):
    executions = []

    def steps_taken(first, last, params):
        executions.append((first, last))
        return 1

    monkeypatch.setattr(step_time, "steps_taken", steps_taken)
    model = regularized_model()
    model.compile("sgd", "mse", steps_per_execution=2)
    model.fit(X, Y, batch_size=4, verbose=0, callbacks=[step_time.StepTime()])
    assert executions == [(2, 3)]


@pytest.mark.every_stack
def test_loss_scaling_has_the_inner_steps_and_variables():
    weight = keras.Variable(1.0)
    optimizer = tfdist.mixed_precision.LossScaleOptimizer(keras.optimizers.SGD(0.5), 4.0)
    optimizer.build([weight])
    optimizer.apply([keras.ops.convert_to_tensor(4.0)])
    assert weight.numpy() == 0.5
    assert optimizer.iterations.numpy() == 1


def test_grain_names_the_keras_that_it_needs(monkeypatch):
    dataset = type("MapDataset", (), {"__module__": "grain._src.python.dataset.dataset"})()
    monkeypatch.setattr(keras, "__version__", "3.11.0")
    check_input(dataset)

    monkeypatch.setattr(keras, "__version__", "3.10.0")
    check_input(X)
    with refused(UnsupportedError, keras="3.10.0"):
        check_input(dataset)
