"""Outside of steps, a sharded variable behaves like a whole one, on all ranks or on any one."""

import concurrent.futures
import tempfile

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.references import alone, plain_reference, tfdist_reference
from tests.support.sharding.weight_sharding import check, sharding
from tests.support.training import mlp, some_data
from tfdist._compat.variables import all_variables
from tfdist.errors import UnsupportedStepError, UsageError

X, Y = some_data(16)


def placements(model):
    return [
        variable.tfdist_placement
        for variable in all_variables(model)
        if getattr(variable, "tfdist_placement", None) and variable.shape.rank == 2
    ]


def assert_close(ours, theirs):
    for pair in zip(ours, theirs, strict=True):
        np.testing.assert_allclose(*pair, atol=1e-5)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_one_rank_alone_saves_loads_and_calls_the_model():
    strategy = sharding()
    with strategy.scope():
        model = mlp()
        model.compile("adam", "mse")
    assert not any(placement.is_on_device for placement in placements(model))
    forward = tf.function(lambda x: model(x))
    seen = []
    look = keras.callbacks.LambdaCallback(
        on_batch_end=lambda batch, logs: seen.append(forward(X)) if strategy.rank == 1 else None
    )
    model.fit(X, Y, batch_size=8, shuffle=False, verbose=0, callbacks=[look])
    predicted = model.predict(X, verbose=0)
    assert len(placements(model)) == 6
    assert not any(placement.is_whole for placement in placements(model))
    assert_close([*seen[1:], model(X)], [predicted] * (1 + strategy.rank))

    with tempfile.TemporaryDirectory() as folder:
        if strategy.is_chief:
            model.save(f"{folder}/model.keras")
            model.save_weights(f"{folder}/model.weights.h5")
        assert strategy.gather(tf.ones([1]), 0).shape == [2]  # the other rank answers from here
        model.fit(X, Y, batch_size=8, shuffle=False, verbose=0)
        expected = model.get_weights()
        if strategy.is_chief:
            model.load_weights(f"{folder}/model.weights.h5")
        assert not any(placement.is_on_device for placement in placements(model))
        np.testing.assert_allclose(
            model.evaluate(X, Y, verbose=0), np.mean((predicted - Y) ** 2), rtol=1e-5
        )
        model.fit(X, Y, batch_size=8, shuffle=False, verbose=0)
        if strategy.is_chief:  # the other rank exits meanwhile
            with alone():
                plain = keras.models.load_model(f"{folder}/model.keras")
                plain.fit(X, Y, batch_size=8, shuffle=False, verbose=0)
            assert_close(plain.get_weights(), expected)
            assert_close(model.get_weights(), expected)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_export_and_callbacks_that_change_optimizer_state():
    strategy = sharding()
    callbacks = [tfdist.callbacks.CosineAnnealing(2), tfdist.callbacks.RollbackOnDivergence()]
    fit = {"batch_size": 8, "epochs": 2, "callbacks": callbacks, "validation_data": (X, Y)}
    model, _ = check(
        strategy,
        mlp,
        lambda: keras.optimizers.SGD(0.1, 0.9),
        (X, Y),
        fit=fit,
        reference=tfdist_reference,
    )
    assert not any(placement.is_whole for placement in placements(model))

    def read_in_thread(batch, logs):
        with refused(UsageError, thread=...), concurrent.futures.ThreadPoolExecutor() as pool:
            pool.submit(model.get_weights).result()

    model.fit(
        X,
        Y,
        batch_size=8,
        verbose=0,
        callbacks=[keras.callbacks.LambdaCallback(on_batch_end=read_in_thread)],
    )
    with tempfile.TemporaryDirectory() as folder:
        model.export(folder)
        loaded = tf.saved_model.load(folder)
        assert_close([loaded.serve(X)], [model(X)])


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_custom_training_loop():
    def train(strategy):
        with strategy.scope():
            model = mlp()
            optimizer = keras.optimizers.Adam(0.01)

        def step(x, y):
            with tf.GradientTape() as tape:
                loss = tf.reduce_sum((model(x) - y) ** 2) / 8
            optimizer.apply_gradients(
                zip(
                    tape.gradient(loss, model.trainable_weights),
                    model.trainable_weights,
                    strict=True,
                )
            )

        run = tf.function(lambda batch: strategy.run(step, batch))
        for batch in strategy.experimental_distribute_dataset(
            tf.data.Dataset.from_tensor_slices((X, Y)).batch(8)
        ):
            run(batch)
        return model, lambda: (strategy.run(step, batch), tf.norm(model.weights[0]))

    model, mixed = train(sharding())
    expected = plain_reference(
        "loop with sharded variables", lambda: train(tf.distribute.get_strategy())[0].get_weights()
    )
    assert_close(model.get_weights(), expected)
    with refused(UnsupportedStepError, variable=...):
        tf.function(mixed, autograph=False)()
