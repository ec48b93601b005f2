import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.comm.reducers.reducers import place_ranks
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.training import dense, mlp, some_data
from tfdist import HierarchicalStrategy
from tfdist.callbacks import BatchSizeRamp, NoiseScaleMonitor
from tfdist.data import rampable
from tfdist.data.batches import take_shard
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import DGC, GlobalClip, GradientAccumulation
from tfdist.step.noise_scale import NoiseScaleMeter


def linear():
    return keras.Sequential([keras.Input((6,)), dense(1, 1, use_bias=False)])


def wide():
    return keras.Sequential([keras.Input((200,)), dense(200, 1)])


def sample_gradients(model, x, y):
    """The gradient of each sample's squared error."""
    kernel = model.get_weights()[0]
    return 2 * (x @ kernel - y) * x


def reference(parts, scale=1.0):
    """The noise scale of one step in which the replicas have these samples' gradients."""
    parts = [part for part in parts if len(part)]
    replicas = len(parts)
    samples = sum(map(len, parts))
    small = sum(len(part) / samples * np.sum(part.mean(0) ** 2) for part in parts)
    big = np.sum(np.concatenate(parts).mean(0) ** 2)
    noise = samples * (small - big) / (replicas - 1)
    signal = (replicas * big - small) / (replicas - 1)
    return scale * max(0.0, noise) / signal if signal > 0 else np.inf


def compiled(strategy, optimizer, build=linear):
    with strategy.scope():
        model = build()
        model.compile(optimizer(), "mse")
    return model


OPTIMIZERS = {
    "SGD": lambda: keras.optimizers.SGD(0.0),
    "clipped and scaled": lambda: LossScaleOptimizer(
        GlobalClip(keras.optimizers.SGD(0.0), clipnorm=1e-3), 64.0
    ),
}


@pytest.mark.slow
@on_ranks(Layout(1, 2), Layout(2, 2, "mpi"))
def test_matches_the_reference_and_the_covariance():
    strategy = HierarchicalStrategy()
    replicas = strategy.num_replicas_in_sync
    x, y = some_data(11)
    equal, unequal, empty = (8, 8), (11, 11), (10, 8)  # the shards of the last batch
    for name, cases in {"SGD": (equal, empty), "clipped and scaled": (unequal, empty)}.items():
        model = compiled(strategy, OPTIMIZERS[name])
        for samples, batch_size in cases:
            fit = {"batch_size": batch_size, "shuffle": False, "verbose": 0}
            history = model.fit(
                x[:samples], y[:samples], callbacks=[NoiseScaleMonitor(0.0)], **fit
            ).history
            last = slice(samples - (samples % batch_size or batch_size), samples)
            gradients = sample_gradients(model, x[last], y[last])
            parts = [
                take_shard(tf.constant(gradients), index, replicas) for index in range(replicas)
            ]
            np.testing.assert_allclose(
                history["noise_scale"],
                reference(list(map(np.asarray, parts))),
                rtol=1e-3,
                err_msg=f"{name} {samples}",
            )
    # Several batches for one update: the mean over many updates is that of the samples themselves.
    x, y = some_data(2048)
    order = np.random.default_rng(0).permutation(len(x))
    accumulating = compiled(strategy, lambda: GradientAccumulation(keras.optimizers.SGD(0.0), 2))
    history = accumulating.fit(
        x[order],
        y[order],
        batch_size=16,
        shuffle=False,
        verbose=0,
        callbacks=[NoiseScaleMonitor(0.999)],
    )
    gradients = sample_gradients(accumulating, x, y)
    expected = gradients.var(0).sum() / np.sum(gradients.mean(0) ** 2)
    assert history.history["noise_scale"][0] == pytest.approx(expected, rel=0.35)
    assert accumulating.train_function is None  # the next step is traced without it
    # It is gone after fit, and measures nothing that has no whole gradients.
    assert "noise_scale" not in accumulating.fit(x[:16], y[:16], verbose=0).history
    sparse = compiled(strategy, lambda: DGC(0.1, sparsity=0.5, rampup=(), dense_below=0))
    assert np.isnan(
        sparse.fit(x[:16], y[:16], verbose=0, callbacks=[NoiseScaleMonitor()]).history[
            "noise_scale"
        ][0]
    )


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_it_changes_no_compressed_gradient():
    x = np.random.default_rng(0).normal(size=(16, 200)).astype("float32")
    weights = []
    with pytest.MonkeyPatch.context() as monkeypatch:
        place_ranks(monkeypatch, per_host=1)
        for callbacks in ([], [NoiseScaleMonitor()]):
            keras.utils.set_random_seed(0)
            strategy = HierarchicalStrategy(compression="int8")
            model = compiled(strategy, lambda: keras.optimizers.SGD(1.0), wide)
            history = model.fit(
                x, 1e-3 * x, batch_size=16, epochs=2, shuffle=False, verbose=0, callbacks=callbacks
            ).history
            weights.append(model.get_weights())
    assert np.isfinite(history["noise_scale"]).all()
    for with_monitor, without in zip(*weights, strict=True):
        np.testing.assert_array_equal(with_monitor, without)


@pytest.mark.essential
@on_ranks(Layout(2, 1, "mpi"))
def test_the_batch_follows_it():
    strategy = HierarchicalStrategy()
    samples = tf.data.Dataset.from_tensor_slices(some_data(64))
    model = compiled(strategy, lambda: keras.optimizers.SGD(1e-4), mlp)
    # 12 is no more than double the first, so the second epoch has the noise scale itself, or 8.
    ramp = BatchSizeRamp("noise_scale", max_batch_size=32)
    fit = {"epochs": 5, "shuffle": False, "verbose": 0}
    history = model.fit(
        rampable(samples, 4), callbacks=[NoiseScaleMonitor(0.9), ramp], **fit
    ).history
    sizes = [4]
    grown = 1.0
    for scale in history["noise_scale"][:-1]:
        grown = min(scale / 4, grown * 2) if scale / 4 > grown else grown
        sizes.append(min(32, round(4 * grown)))
    assert history["batch_size"] == sizes
    assert sizes[-1] > 4
    with refused(InvalidArgumentError, logs=...):
        model.fit(rampable(samples, 4), callbacks=[BatchSizeRamp("noise_scale")], **fit)


def test_state_and_wrong_use():
    model = mlp()
    model.compile("sgd", "mse")
    with refused(UnsupportedError, replicas=1):
        model.fit(*some_data(), verbose=0, callbacks=[NoiseScaleMonitor()])
    with refused(InvalidArgumentError, smoothing=1.0):
        NoiseScaleMonitor(1.0)
    meter = NoiseScaleMeter(elements=10, smoothing=0.0)  # a sum of statistics has fewer elements
    assert [meter.is_for([[tf.zeros(2)], [tf.zeros(length)]]) for length in (2, 3)] == [False, True]
    assert NoiseScaleMonitor.noise_scale(-1.0, 2.0) == 0
    assert NoiseScaleMonitor.noise_scale(1.0, -2.0) == np.inf
