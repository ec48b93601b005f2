"""Clients with data of their own: by the rule, in NumPy, on any number of ranks."""

import contextlib
import functools
import pathlib
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.callbacks.checkpoint_and_resume import Stop, unsaved
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tests.support.sync.federated_averaging import (
    averaging,
    BATCH,
    clients,
    datasets,
    linear_model,
    of_keras_3,
    RATE,
    rule,
)
from tests.support.sync.local_sgd import some_rows
from tests.support.training import assert_equal_on_all_ranks
from tfdist.callbacks import CheckpointAndResume, LearningRateWarmup
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.plans.clients import assign_clients, sample_clients
from tfdist.sync import FederatedAveraging
from tfdist.sync.policies.clients import ClientInput


@pytest.mark.slow
@on_ranks(Layout(1, 1, "mpi"), Layout(2, 2, "mpi"), Layout(3, 1, "horovod"))
def test_simulated_clients_train_by_the_rule():
    """With three ranks, one has no client in each round."""
    outer = keras.optimizers.SGD(1.0, momentum=0.5)
    sync = FederatedAveraging(
        local_epochs=2, fraction=0.4, proximal=0.1, outer_optimizer=outer, clients=datasets()
    )
    model = linear_model(tfdist.HierarchicalStrategy(sync=sync))
    history = model.fit(
        epochs=4, verbose=0, validation_data=some_rows(8), validation_batch_size=8
    ).history
    np.testing.assert_allclose(model.get_weights()[0], rule(sync, 4, clients()), atol=1e-5)
    assert len(history["loss"]) == len(history["val_loss"]) == 4
    assert np.isfinite(history["loss"]).all()


@pytest.mark.essential
@of_keras_3
@on_ranks(Layout(2, 2, "mpi"))
def test_each_rank_is_a_client():
    sync = FederatedAveraging(outer_optimizer=keras.optimizers.SGD(1.0, momentum=0.5))
    strategy = tfdist.HierarchicalStrategy(sync=sync)
    model = linear_model(strategy)
    mine = clients()[1:3]
    x, y = mine[strategy.rank]
    model.fit(x, y, batch_size=BATCH, shuffle=False, epochs=3, verbose=0)
    np.testing.assert_allclose(model.get_weights()[0], rule(sync, 3, mine), atol=1e-5)
    assert_equal_on_all_ranks(strategy, model.get_weights())


@pytest.mark.slow
@of_keras_3
@on_ranks(Layout(2, 1, "mpi"))
def test_one_batch_each_is_a_step_of_all():
    x, y = some_rows(30)
    strategy = tfdist.HierarchicalStrategy(sync=FederatedAveraging())
    model = linear_model(strategy, keras.optimizers.SGD(RATE))
    rows = slice(0, 12) if strategy.rank else slice(12, 30)
    model.fit(x[rows], y[rows], batch_size=18, shuffle=False, epochs=3, verbose=0)
    kernel = np.ones((6, 1))
    for _ in range(3):
        kernel = kernel - RATE * 2 * x.T @ (x @ kernel - y) / len(x)
    np.testing.assert_allclose(model.get_weights()[0], kernel, atol=1e-6)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_an_interrupted_round_is_repeated():
    class Kill(keras.callbacks.Callback):
        """Ends as if killed, in the third round."""

        def on_train_batch_begin(self, batch, logs=None):
            if strategy.extended.runner.sync.exchanges == 2 and batch == 1:
                raise KeyboardInterrupt

    strategy = None

    def run(folder, *others):
        sync = FederatedAveraging(
            fraction=0.8, outer_optimizer=keras.optimizers.Adam(0.1), clients=datasets()
        )
        nonlocal strategy
        strategy = tfdist.HierarchicalStrategy(sync=sync)
        model = linear_model(strategy)
        model.fit(epochs=5, verbose=0, callbacks=[CheckpointAndResume(folder), *others])
        return model.get_weights()[0]

    uninterrupted = run("whole")
    with pytest.raises(KeyboardInterrupt):
        run("parts", Kill())
    np.testing.assert_array_equal(run("parts"), uninterrupted)


def check_each_client_may_weigh_its_classes():
    strategy = tfdist.HierarchicalStrategy(sync=FederatedAveraging())
    model = linear_model(strategy)
    x, _ = clients()[strategy.rank]
    weights = {0: 1.0, 1: 2.0 + strategy.rank}
    model.fit(
        x,
        np.ones(len(x)),
        batch_size=BATCH,
        class_weight=weights,
        validation_data=some_rows(8),
        verbose=0,
    )
    assert_equal_on_all_ranks(strategy, model.get_weights())


def check_what_needs_common_steps_is_refused():
    model = linear_model(tfdist.HierarchicalStrategy(sync=FederatedAveraging(clients=datasets())))
    with refused(InvalidArgumentError, x=..., clients=5):
        model.fit(*some_rows(), verbose=0)
    with refused(UnsupportedError, unit="step"):
        model.fit(callbacks=[LearningRateWarmup(4, unit="step")], verbose=0)


def test_clients_are_sampled_each_round_and_balanced_by_steps():
    rounds = [sample_clients(10, 0.3, seed=0, round_number=number) for number in range(50)]
    assert all(len(set(drawn)) == 3 for drawn in rounds)
    assert len({client for drawn in rounds for client in drawn}) == 10
    assert sample_clients(10, 0.01, seed=0, round_number=0) == sample_clients(
        10, 0.1, seed=0, round_number=0
    )
    assert sample_clients(10, 0.3, seed=1, round_number=0) != rounds[0]
    assert assign_clients({3: 1, 4: 1}, size=3) == [[3], [4], []]
    assert assign_clients({0: 4, 1: 3, 2: 3, 3: 2}, size=2) == [[0, 3], [1, 2]]


def test_bad_arguments():
    with refused(InvalidArgumentError, fraction=0):
        FederatedAveraging(fraction=0)
    with refused(InvalidArgumentError, local_epochs=0):
        FederatedAveraging(local_epochs=0)
    with refused(InvalidArgumentError, proximal=-1):
        FederatedAveraging(proximal=-1)
    with refused(InvalidArgumentError, clients=[]):
        FederatedAveraging(clients=[])


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_class_weights_and_refused_arguments():
    with (
        contextlib.nullcontext()
        if keras.__version__ >= "3"
        else refused(UnsupportedError, keras=keras.__version__)
    ):
        check_each_client_may_weigh_its_classes()
    check_what_needs_common_steps_is_refused()


def shuffled_datasets():
    a, b, c, d, e = (
        tf.data.Dataset.from_tensor_slices(rows).shuffle(16, seed=1) for rows in clients()
    )
    return [
        a.batch(2),
        b.repeat(2).batch(2),
        c.cache().batch(4).shuffle(3, seed=2),
        d.filter(lambda x, y: True).batch(2),
        e.shuffle(4, seed=3).batch(4),
    ]


@pytest.mark.slow(except_for=["1"])
@pytest.mark.parametrize("local_epochs", [1, 2])
def test_the_order_of_a_client_does_not_depend_on_who_read_earlier_rounds(local_epochs):
    def last_rounds(first):
        sync = FederatedAveraging(local_epochs, 0.8, clients=shuffled_datasets())
        number = [0]
        orders = []
        source = ClientInput(sync, sync.clients[0], lambda: number[0])
        for number[0] in range(first, 5):
            source.begin_reading(source.clients())
            iter(source.dataset)  # as Keras does
            orders.append([y.numpy().tolist() for _, y in source.dataset])
        return orders[-2:]

    assert last_rounds(0) == last_rounds(3)


def train_shuffled(*callbacks, is_simulated=True, optimizer=None, drops=False, **settings):
    """Four rounds of clients that reshuffle; returns the weights and the last loss."""
    data = shuffled_datasets()
    outer = keras.optimizers.SGD(1.0, momentum=0.5)
    sync = FederatedAveraging(2, 0.8, 0.1, outer, data if is_simulated else None)
    strategy = tfdist.HierarchicalStrategy(sync=sync)
    with strategy.scope():
        dropout = [keras.layers.Dropout(0.2, seed=1)] if drops and keras.__version__ >= "3" else []
        model = keras.Sequential(
            [
                keras.Input((6,)),
                *dropout,
                keras.layers.Dense(1, use_bias=False, kernel_initializer="ones"),
            ]
        )
        model.compile(
            optimizer() if optimizer else keras.optimizers.SGD(0.01, momentum=0.5),
            "mse",
            **settings,
        )
    history = model.fit(
        None if is_simulated else data[strategy.rank],
        epochs=4,
        shuffle=False,
        verbose=0,
        callbacks=list(callbacks),
    )
    return np.append(model.get_weights()[0], history.history["loss"][-1])


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_shuffled_clients_resume_exactly():
    """Between rounds; and within one, after a rank has finished a simulated client."""
    steps = []
    note = unsaved(on_train_batch_begin=lambda step, logs: steps.append(step))
    for is_simulated, step in (
        ((True, 10), (False, 4)) if keras.__version__ >= "3" else ((True, 10),)
    ):
        train = functools.partial(
            train_shuffled, is_simulated=is_simulated, drops=True, optimizer=averaging
        )
        for stop in (Stop(2, 1), Stop(3, step)):
            with pytest.raises(InterruptedError):
                train(CheckpointAndResume(str(step), every_steps=step), stop)
        steps.clear()
        resumed = train(CheckpointAndResume(str(step)), note)
        uninterrupted = train()
        np.testing.assert_array_equal(resumed[:-1], uninterrupted[:-1])
        assert resumed[-1] == (
            uninterrupted[-1] if keras.__version__ >= "3" else pytest.approx(uninterrupted[-1])
        )  # Keras 2 adds its metrics later
        assert steps[0] == step


@pytest.mark.slow
@of_keras_3
@on_ranks(Layout(2, 2, "mpi"))
def test_arrays_resume_within_a_round_with_statistics_and_accumulation():
    def train(*callbacks):
        keras.utils.set_random_seed(1)
        strategy = tfdist.HierarchicalStrategy(sync=FederatedAveraging(2), sync_batch_norm=False)
        with strategy.scope():
            model = keras.Sequential(
                [keras.Input((6,)), keras.layers.BatchNormalization(), keras.layers.Dense(1)]
            )
            model.compile(keras.optimizers.SGD(0.01, 0.5, gradient_accumulation_steps=2), "mse")
        model.fit(
            *clients()[4 * strategy.rank],
            batch_size=BATCH,
            epochs=2,
            verbose=0,
            callbacks=list(callbacks),
        )
        return model.get_weights()

    with mock.patch("tfdist.callbacks.checkpoint_and_resume._log") as log:
        uninterrupted = train(CheckpointAndResume("saved", keep=9, every_steps=1))
    assert log.warning.call_count == this_rank()  # rank 0 has 4 steps, and rank 1 has 8
    if this_rank() == 0:
        pathlib.Path("saved/epoch-000002.tfdist").unlink()
        assert [path.name for path in pathlib.Path("saved").glob("*01-step*.tfdist")] == [
            "epoch-000001-step-00000002.tfdist"
        ]
    np.testing.assert_equal(train(CheckpointAndResume("saved")), uninterrupted)


def test_a_round_is_repeated_if_ranks_have_other_clients(tmp_path):
    decay = keras.callbacks.LearningRateScheduler(lambda epoch, rate: 0.9 * rate)
    with (
        pytest.raises(InterruptedError),
        mock.patch.object(ClientInput, "checksum", return_value=0),
    ):
        train_shuffled(
            CheckpointAndResume(tmp_path, every_steps=10), decay, Stop(3, 10), optimizer=averaging
        )
    resumed = train_shuffled(CheckpointAndResume(tmp_path), decay, optimizer=averaging)
    np.testing.assert_array_equal(resumed, train_shuffled(decay, optimizer=averaging))


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_the_moving_average_is_that_of_the_rounds():
    sync = FederatedAveraging(
        fraction=0.6, outer_optimizer=keras.optimizers.SGD(1.0, momentum=0.5), clients=datasets()
    )
    strategy = tfdist.HierarchicalStrategy(sync=sync)
    with strategy.scope():
        model = linear_model(strategy, LossScaleOptimizer(averaging(RATE), 4.0))
    model.fit(epochs=3, verbose=0)
    # Keras 2 counts the initial weights.
    rounds = [rule(sync, number, clients()) for number in range(keras.__version__ >= "3", 4)]
    np.testing.assert_allclose(
        model.get_weights()[0],
        functools.reduce(lambda old, new: 0.6 * old + 0.4 * new, rounds),
        atol=1e-5,
    )
    with strategy.scope(), refused(UnsupportedError, ema_overwrite_frequency=2):
        linear_model(strategy, averaging(ema_overwrite_frequency=2)).fit(verbose=0)
