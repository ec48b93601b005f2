"""Each row of the migration guide's table gives the result of programs/migration.py on Horovod."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.horovod_api import oracle, parts
from tests.support.harness import Layout, on_ranks

on_layouts = on_ranks(Layout(2, 1, "tensorflow"), Layout(3, 1, "tensorflow"))


def assert_close(actual, expected, tolerance=2e-5, name=""):
    np.testing.assert_allclose(actual, expected, tolerance, tolerance, err_msg=name)


@pytest.mark.slow
@on_layouts
def test_the_rows_for_fit():
    size = tfdist.distribute(compression="fp16").size
    expected = oracle.stored("migration", size)[0]
    data = parts.batches(parts.samples(0, 48), 4 * size)
    rate = 0.01 * size

    def fit(*callbacks, loss="mse", factor=1.0, passes=1, data=data):
        model = parts.network(0)
        optimizer = keras.optimizers.SGD(rate, 0.5)
        if passes > 1:
            optimizer = tfdist.optimizers.GradientAccumulation(optimizer, passes)
        model.compile(optimizer, loss, loss_weights=[factor])
        model.fit(
            data.repeat(),
            epochs=3,
            steps_per_epoch=len(data),
            callbacks=list(callbacks),
            shuffle=False,
            verbose=0,
        )
        return model

    plain = fit()
    assert_close(plain.history.history["loss"], expected["plain"]["loss"])
    assert_close(plain.evaluate(data, verbose=0), expected["evaluated"])
    assert_close(parts.weights_of(plain), expected["fp16"]["weights"], 2e-3)
    files = [parts.samples(seed, 4) for seed in range(12)]
    models = {
        "plain": plain,
        "summed loss": fit(loss=keras.losses.MeanSquaredError(reduction="sum"), factor=1 / size),
        "summed gradients": fit(factor=float(size)),
        "accumulation": fit(passes=2, factor=2.0),
        "averaged accumulation": fit(passes=2),
        "schedule": fit(tfdist.callbacks.StepDecay({1: 0.1})),
        "two factors": fit(tfdist.callbacks.StepDecay({1: 0.1, 2: 0.5})),
        "files": fit(data=parts.batches(parts.joined(files), 4 * size)),
    }
    for name, model in models.items():
        assert_close(parts.weights_of(model), expected[name]["weights"], name=name)

    start = parts.weights_of(parts.network(0))
    for name, passes in (("warmup", 1), ("both", 2)):
        warmup = tfdist.callbacks.LearningRateWarmup(epochs=2, start=1 / size)
        model = fit(warmup, passes=passes, factor=float(passes))
        # Horovod's warmup is one batch ahead, which in so short a run shows in the weights.
        rates = [rate * warmup.factor((step + 1) / len(data)) for step in range(3 * len(data))]
        assert_close(rates, expected[name]["rates"])
        error = np.linalg.norm(parts.weights_of(model) - expected[name]["weights"])
        assert error < 0.1 * np.linalg.norm(expected[name]["weights"] - start)


@pytest.mark.slow
@on_layouts
def test_the_rows_for_a_custom_loop():
    strategy = tfdist.distribute()
    size = strategy.size
    expected = oracle.stored("migration", size)[0]
    model = parts.network(strategy.rank)
    optimizer = keras.optimizers.SGD(0.01 * size)
    strategy.broadcast(model, optimizer)

    @tfdist.data_parallel
    def step(x, y):
        with tf.GradientTape() as tape:
            per_sample = tf.reduce_mean(tf.square(model(x) - y), 1)
            loss = per_sample / size
        optimizer.apply_gradients(zip(tape.gradient(loss, model.weights), model.weights))
        return tf.reduce_mean(per_sample)

    losses = [step(x, y) for x, y in parts.batches(parts.samples(0, 48), 4 * size)]
    assert_close(losses, expected["loop"]["loss"])
    assert_close(parts.weights_of(model), expected["loop"]["weights"])
    assert strategy.reduce("MEAN", float(strategy.rank)) == expected["own value"]


@on_ranks(Layout(2, 1, "tensorflow"))
def test_the_everyday_calls_that_horovod_has():
    strategy = tfdist.distribute()
    rank = strategy.rank
    assert {
        "local": [strategy.local_rank, strategy.local_size],
        "is chief": strategy.is_chief,
        "broadcast": strategy.broadcast_object({"rank": rank}, root_rank=1),
        "gathered": strategy.all_gather_object({"rank": rank}),
        "reduced": [float(strategy.reduce(op, rank + 1.0)) for op in ("MEAN", "SUM", "MIN", "MAX")],
    } == oracle.stored("migration", 2)[rank]["everyday"]
