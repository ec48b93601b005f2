"""PowerSGD between processes on faked hosts."""

import shutil
import tempfile

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.comm.reducers.reducers import place_ranks, reducer_state_of, sum_over_replicas
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist.callbacks import CheckpointAndResume
from tfdist.comm.process_group import group_of
from tfdist.compression import PowerSGD
from tfdist.errors import IncompatibleFeaturesError
from tfdist.optimizers import DGC

SHAPES = ((3, 5, 8, 40), (7,), (64, 129))


def strategy_between_hosts(compression, **settings):
    with pytest.MonkeyPatch.context() as monkeypatch:
        place_ranks(monkeypatch, per_host=1)
        return tfdist.HierarchicalStrategy(compression=compression, **settings)


def some_gradients(strategy, seed=0):
    generator = np.random.default_rng(seed)
    return [
        generator.normal(size=(strategy.num_replicas_in_sync, *shape)).astype("float32")
        for shape in SHAPES
    ]


def reference(gradients, settings, steps):
    """The approximate sum of each step, and the final residuals, in NumPy."""
    gradients = gradients.reshape(len(gradients), -1, gradients.shape[-1]).astype("float64")
    size = [gradients.shape[-1], settings.rank]
    residual = np.zeros_like(gradients)
    taken = []
    directions = tf.random.stateless_normal(size, [0, 0]).numpy()
    for step in range(steps):
        if not settings.warm_start:
            directions = tf.random.stateless_normal(size, [step + 1, 0]).numpy()
        matrices = gradients + residual
        basis = np.linalg.qr((matrices @ np.linalg.qr(directions)[0]).sum(0))[0]
        directions = (matrices.transpose(0, 2, 1) @ basis).sum(0)
        taken.append(basis @ directions.T)
        if settings.error_feedback:
            residual = matrices - basis @ (basis.T @ matrices)
    return taken, residual


@pytest.mark.slow(except_for=["mpi-2x2"])
@pytest.mark.essential(only=["mpi-2x2"])
@on_ranks(Layout(2, 2, "mpi"), Layout(3, 1, "tensorflow"), Layout(2, 1, "horovod"))
def test_equal_to_numpy():
    for settings in (
        PowerSGD(),
        PowerSGD(rank=1, warm_start=False),
        PowerSGD(rank=4, error_feedback=False),
    ):
        strategy = strategy_between_hosts(settings)
        gradients = some_gradients(strategy)
        steps = sum_over_replicas(
            strategy, [tf.constant(gradient) for gradient in gradients], steps=3
        )
        state = reducer_state_of(strategy)
        for index, gradient in enumerate(gradients):
            if gradient.ndim == 2:
                np.testing.assert_allclose(steps[-1][index], gradient.sum(0), rtol=1e-5, atol=1e-5)
                continue
            expected, residual = reference(gradient, settings, steps=3)
            for actual, wanted in zip(steps, expected, strict=True):
                np.testing.assert_allclose(actual[index].reshape(wanted.shape), wanted, atol=2e-4)
            if settings.error_feedback:
                (name,) = (
                    name
                    for name in state
                    if name.endswith("/matrix") and state[name].shape == residual.shape[1:]
                )
                matrix, basis, sent = (
                    state[name.replace("matrix", part)] for part in ("matrix", "basis", "sent")
                )
                unsent = group_of(strategy).all_gather_stacked(matrix - basis @ sent.T).sum(0)
                np.testing.assert_allclose(unsent, residual.sum(0), atol=1e-3)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_special_gradients_and_refusals():
    check_low_rank_and_infinite_gradients()
    check_incompatible_features()


def check_low_rank_and_infinite_gradients():
    strategy = strategy_between_hosts(PowerSGD(rank=2))
    generator = np.random.default_rng(0)
    thin = generator.normal(size=(100, 2)) @ generator.normal(size=(2, 60))
    gradients = np.stack([thin, 2 * thin]).astype("float32")
    (actual,) = sum_over_replicas(strategy, [tf.constant(gradients)])
    np.testing.assert_allclose(actual[0], 3 * thin, atol=1e-3)
    infinite = gradients.copy()
    infinite[1, 3, 5] = np.inf
    assert not np.isfinite(sum_over_replicas(strategy, [tf.constant(infinite)])[0][0]).any()
    np.testing.assert_allclose(
        sum_over_replicas(strategy, [tf.constant(gradients)])[0][0], 3 * thin, atol=1e-3
    )
    # A small model's matrices go together: each bucket would take two messages.
    strategy = strategy_between_hosts("powersgd")
    sum_over_replicas(strategy, [tf.ones([2, 512, 512])] * 4)
    assert len({name.partition(" bytes")[0] for name in reducer_state_of(strategy)}) == 1


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_the_first_steps_are_exact():
    strategy = strategy_between_hosts(PowerSGD(start_step=2))
    gradients = some_gradients(strategy)
    steps = sum_over_replicas(strategy, [tf.constant(gradient) for gradient in gradients], steps=3)
    errors = [np.abs(sums[0] - gradients[0].sum(0)).max() for sums in steps]
    assert max(errors[:2]) < 1e-5 < 0.1 < errors[2]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_reducer_state_is_resumed_from_a_checkpoint():
    for compression in ("int8", PowerSGD(rank=1)):
        strategy = strategy_between_hosts(compression)
        name = strategy.extended.group.broadcast_bytes(tempfile.mkdtemp().encode()).decode()
        uninterrupted = train(strategy, f"{name}/whole", epochs=3)
        train(strategy, f"{name}/parts", epochs=1)
        parts = train(strategy, f"{name}/parts", epochs=3)
        for mine, other in zip(parts, uninterrupted, strict=True):
            np.testing.assert_array_equal(mine, other)
        strategy._coordinator.barrier("remove the folder")
        shutil.rmtree(name, ignore_errors=True)


def train(strategy, folder, epochs):
    keras.utils.set_random_seed(1)
    x = np.random.default_rng(0).normal(size=(48, 64)).astype("float32")
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((64,)), keras.layers.Dense(128, "tanh"), keras.layers.Dense(64)]
        )
        model.compile(keras.optimizers.SGD(0.1, momentum=0.9), "mse")
    model.fit(
        x,
        x,
        batch_size=16,
        epochs=epochs,
        shuffle=False,
        verbose=0,
        callbacks=[CheckpointAndResume(folder)],
    )
    return model.get_weights()


def check_incompatible_features():
    with refused(IncompatibleFeaturesError, sync="LocalSGD", power_sgd=...):
        tfdist.HierarchicalStrategy(compression="powersgd", sync=tfdist.sync.LocalSGD(4))
    with strategy_between_hosts("powersgd").scope():
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        model.compile(DGC(0.1), "mse")
    with refused(IncompatibleFeaturesError, power_sgd=..., dgc="DGC"):
        model.fit(np.ones((8, 4)), np.ones((8, 1)), verbose=0)
