"""What users do between two exchanges changes nothing of them, and what comes after them begins
with one model.
"""

import gc

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.callbacks.snapshot import snapshot
from tests.support.harness import Layout, on_ranks
from tests.support.sync.local_sgd import some_rows, train
from tests.support.training import assert_equal_on_all_ranks
from tfdist.callbacks import CheckpointAndResume
from tfdist.state.training_state import training_variables
from tfdist.sync import BoundedStaleness, DiLoCo, FederatedAveraging, LocalSGD


class Look(keras.callbacks.Callback):
    """Evaluates the model in the middle of an epoch."""

    def __init__(self, when, batch=3):
        super().__init__()
        self.batch = batch
        setattr(self, f"on_train_batch_{when}", self.look)

    def look(self, batch, logs=None):
        if batch == self.batch:
            self.model.evaluate(*some_rows(8), verbose=0)


class Stop(keras.callbacks.Callback):
    """Ends an epoch after some batches, on all ranks."""

    def on_train_batch_end(self, batch, logs=None):
        self.model.stop_training = batch == 4


def check_evaluating_ends_a_round():
    """By plain averaging, an exchange more or less after each step is none: these are the steps of
    all.
    """
    callbacks = [Look("end"), Look("begin"), Stop()]
    expected, _ = train(tfdist.HierarchicalStrategy(), callbacks=callbacks, epochs=2)
    for sync in (LocalSGD(1), LocalSGD(1, outer_optimizer=keras.optimizers.SGD(1.0))):
        actual, _ = train(tfdist.HierarchicalStrategy(sync=sync), callbacks=callbacks, epochs=2)
        for mine, theirs in zip(actual.get_weights(), expected.get_weights(), strict=True):
            np.testing.assert_allclose(mine, theirs, atol=1e-6)


def check_fragments_restart_after_an_evaluation():
    """It ends a round as the end of an epoch does: one epoch with two evaluations is three of its
    parts.
    """
    x, y = some_rows()
    # Between two fragments, and in the step that sends one.
    callbacks = [Look("begin", 3), Look("end", 4)]
    looked, _ = train(
        tfdist.HierarchicalStrategy(sync=DiLoCo(4, fragments=2)), callbacks=callbacks, epochs=1
    )
    parts, _ = train(tfdist.HierarchicalStrategy(sync=DiLoCo(4, fragments=2)), epochs=0)
    for rows in (slice(0, 8 * 3), slice(8 * 3, 8 * 5), slice(8 * 5, None)):
        parts.fit(x[rows], y[rows], batch_size=8, shuffle=False, verbose=0)
    for mine, theirs in zip(looked.get_weights(), parts.get_weights(), strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-6)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_statistics_are_those_of_all_rows():
    """The last batch has one sample, so that the second rank has none."""
    x, y = some_rows(33)
    for sync in (LocalSGD(100), BoundedStaleness(0)):
        strategy = tfdist.HierarchicalStrategy(sync=sync, sync_batch_norm=False)
        with strategy.scope():
            statistics = keras.layers.BatchNormalization(momentum=0.5)
            model = keras.Sequential([keras.Input((6,)), statistics, keras.layers.Dense(1)])
            model.compile(keras.optimizers.SGD(0.0), "mse")
        model.fit(x, y, batch_size=8, shuffle=False, verbose=0)
        expected = np.zeros((2, 6))
        for rank in range(2):
            for first in range(0, 32, 8):
                expected[rank] = (
                    expected[rank] + x[first + 4 * rank : first + 4 * rank + 4].mean(0)
                ) / 2
        expected[0] = (expected[0] + x[32]) / 2
        np.testing.assert_allclose(
            np.array(statistics.moving_mean), (17 * expected[0] + 16 * expected[1]) / 33, atol=1e-6
        )


def check_resuming_without_sync():
    class Kill(keras.callbacks.Callback):
        """Ends as if killed, in the middle of a round."""

        def on_train_batch_end(self, batch, logs=None):
            if batch == 5:
                raise KeyboardInterrupt

    def run(sync, *others):
        strategy = tfdist.HierarchicalStrategy(sync=sync)
        checkpoints = CheckpointAndResume("place", every_steps=4)
        return train(
            strategy, lambda: keras.optimizers.Adam(0.01), [checkpoints, *others], epochs=2
        )

    with pytest.raises(KeyboardInterrupt):
        run(LocalSGD(100), Kill())
    model, _ = run(None)
    assert_equal_on_all_ranks(
        model.distribute_strategy, [np.array(variable) for variable in training_variables(model)]
    )


def check_earlier_models_do_not_count_and_optimizer_state_is_replicated_after_fit():
    strategy = tfdist.HierarchicalStrategy(sync=LocalSGD(3))
    gc.disable()
    earlier = train(strategy, lambda: keras.optimizers.Adam(0.01))[0].get_weights()
    if strategy.rank == 0:
        gc.collect()
    model, _ = train(strategy, lambda: keras.optimizers.Adam(0.01))
    gc.enable()
    for first, second in zip(earlier, model.get_weights(), strict=True):
        np.testing.assert_array_equal(first, second)
    for _ in range(3):
        model.train_on_batch(*some_rows(8))
    assert_equal_on_all_ranks(
        strategy, [np.array(variable) for variable in training_variables(model)]
    )


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_whole_program_exchanges_less_often():
    """There, all that is made belongs to the strategy, but for what the outer optimizer keeps."""
    x, y = some_rows(40)
    clients = [
        tf.data.Dataset.from_tensor_slices((x[part], y[part])).batch(8)
        for part in (slice(0, 20), slice(20, 40))
    ]
    for sync in (DiLoCo(3), FederatedAveraging(proximal=0.1, clients=clients)):
        tfdist.distribute(sync=sync)
        model = keras.Sequential([keras.Input((6,)), keras.layers.Dense(1)])
        model.compile(keras.optimizers.Adam(0.01), "mse")
        data = {} if isinstance(sync, FederatedAveraging) else {"x": x, "y": y, "batch_size": 8}
        model.fit(**data, epochs=2, verbose=0)
        assert_equal_on_all_ranks(model.distribute_strategy, model.get_weights())
    tf.distribute.experimental_set_strategy(None)


def check_statistics_resume_in_the_middle_of_a_round():
    def run(sync, folder, *others):
        keras.utils.set_random_seed(0)
        strategy = tfdist.HierarchicalStrategy(sync=sync, sync_batch_norm=False)
        with strategy.scope():
            model = keras.Sequential(
                [keras.Input((6,)), keras.layers.BatchNormalization(), keras.layers.Dense(1)]
            )
            model.compile(keras.optimizers.SGD(0.01), "mse")
        callbacks = [CheckpointAndResume(folder, every_steps=3), *others]
        model.fit(*some_rows(64), batch_size=8, shuffle=False, verbose=0, callbacks=callbacks)
        return model.get_weights()

    for name, sync in (
        ("rounds", LocalSGD(100)),
        ("fragments", DiLoCo(6, fragments=2)),
        ("delays", BoundedStaleness(2)),
    ):
        uninterrupted = run(sync, f"{name} whole", snapshot(f"{name} whole", name, after_steps=6))
        for mine, theirs in zip(run(sync, name), uninterrupted, strict=True):
            np.testing.assert_array_equal(mine, theirs)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_evaluation_and_other_calls_end_a_round():
    check_evaluating_ends_a_round()
    check_fragments_restart_after_an_evaluation()
    check_earlier_models_do_not_count_and_optimizer_state_is_replicated_after_fit()


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_resuming_in_the_middle_of_a_round():
    check_resuming_without_sync()
    check_statistics_resume_in_the_middle_of_a_round()
