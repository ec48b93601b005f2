"""Calls of `fit` that share a directory never get each other's weights silently."""

import os
import signal

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.callbacks.checkpoint_and_resume import model_of, run, sgd, Stop
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.restarts import in_one_process
from tests.support.training import dense, mlp, some_data
from tfdist.callbacks import CheckpointAndResume
from tfdist.errors import CheckpointError


def fit(model, folder, *others, **arguments):
    callbacks = [CheckpointAndResume(folder, restore_history=False), *others]
    return model.fit(*some_data(), batch_size=12, verbose=0, callbacks=callbacks, **arguments).epoch


def contents(folder):
    return {file: file.read_bytes() for file in folder.iterdir()}


def test_a_checkpoint_from_beyond_the_last_epoch_is_refused(tmp_path):
    run(tmp_path, 3)
    before = contents(tmp_path)
    with refused(CheckpointError, epochs=2, finished_epochs=3):
        run(tmp_path, 2)
    assert contents(tmp_path) == before
    model, history = run(tmp_path, 2, settings={"allow_changes": True})
    assert history.epoch == []
    assert int(model.optimizer.iterations.numpy()) == 12


@pytest.mark.slow(except_for=["completed"])
@pytest.mark.parametrize(
    ("patience", "first", "second"),
    [(9, 4, 8), (1, 4, 8), (1, 8, 8), (1, 8, 6)],
    ids=["completed", "stopped", "equally long", "shorter"],
)
def test_a_restart_does_not_give_the_first_fit_the_weights_of_the_second(
    tmp_path, patience, first, second
):
    results = []

    @in_one_process()
    def script():
        model = model_of(sgd)
        stopping = keras.callbacks.EarlyStopping("loss", min_delta=99, patience=patience)
        done = len(fit(model, tmp_path, stopping, epochs=np.int64(first)))
        results.append(model.get_weights())
        fit(model, tmp_path, Stop(done + 1, 1), initial_epoch=done, epochs=second)

    with pytest.raises(InterruptedError):
        script()
    with pytest.raises(CheckpointError, match="later `fit`") as refusal:
        script()
    assert len(results) == 1
    # With that argument, a first call that has stopped early would train the second one's epochs.
    assert ("allow_changes=True" in str(refusal.value)) == (patience == 9)


@pytest.mark.slow
def test_a_later_phase_is_refused_after_an_earlier_one_has_changed(tmp_path):
    @in_one_process()
    def script(first, second, first_folder="first"):
        model = model_of(sgd)
        if first:
            fit(model, tmp_path / first_folder, epochs=first)
        return fit(model, tmp_path / "second", epochs=second)

    assert [script(1, 1), script(1, 2), script(0, 3)] == [[0], [1], [2]]
    with refused(CheckpointError, earlier_epochs_then=[1], earlier_epochs_now=[1]):
        script(1, 3, "started over")
    with refused(CheckpointError, earlier_epochs_then=[1], earlier_epochs_now=[2]):
        script(2, 3)


@pytest.mark.slow
@pytest.mark.skipif(keras.__version__ < "3", reason="elastic training needs Keras 3")
@on_ranks(Layout(2, 1, "tensorflow", lost=(0,)))
def test_phases_are_restarted_after_another_rank_has_become_rank_0():
    strategy = tfdist.distribute()
    first_rank = strategy.rank

    def die(epoch, logs):
        if first_rank == 0 and epoch == 1:
            os.kill(os.getpid(), signal.SIGKILL)

    @in_one_process()
    def script():
        model = model_of(sgd, strategy)
        first = fit(model, "first", epochs=1)
        return first, fit(model, "second", keras.callbacks.LambdaCallback(die), epochs=3)

    assert script() == ([0], [0, 1, 2])
    assert script() == ([], [])


@pytest.mark.slow
def test_an_interrupted_fit_may_be_shortened(tmp_path):
    with in_one_process():
        model = model_of(sgd)
        for crash_epoch in (1, 2):
            with pytest.raises(InterruptedError):
                fit(model, tmp_path, Stop(crash_epoch, 1), epochs=9)
    assert fit(model_of(sgd), tmp_path, epochs=3) == [2]


def check_changed_weights(model, folder, *others):
    """A second `fit` continues after `evaluate`, and a third is refused after pruning."""
    with in_one_process():
        assert fit(model, folder, *others, epochs=1) == [0]
        model.evaluate(*some_data(), verbose=0)
        model.set_weights(model.get_weights())
        assert fit(model, folder, *others, epochs=2) == [1]
        pruned = model.get_weights()
        pruned[0][-1, -1] = 0
        model.set_weights(pruned)
        for _ in range(2):
            with pytest.raises(CheckpointError, match="weights have changed"):
                fit(model, folder, *others, epochs=3)
    for weight, expected in zip(model.get_weights(), pruned, strict=True):
        np.testing.assert_array_equal(weight, expected)


class Tracked(keras.Model):
    """Has a metric, whose variables Keras 2 lists among the weights."""

    def __init__(self):
        super().__init__()
        self.network = mlp()
        self.tracker = keras.metrics.Mean("activation")

    def call(self, x):
        prediction = self.network(x)
        self.tracker.update_state(prediction)
        return prediction


@pytest.mark.every_stack
def test_a_second_fit_does_not_undo_a_change_of_the_weights(tmp_path):
    with tfdist.HierarchicalStrategy().scope():
        model = Tracked()
        model(np.zeros((1, 6), "float32"))
        model.compile(sgd(), "mse")
    check_changed_weights(model, tmp_path)


@pytest.mark.slow
def test_a_second_fit_keeps_a_change_of_a_variable_outside_the_model(tmp_path):
    def create():
        with tfdist.HierarchicalStrategy().scope():
            factor = tf.Variable(1.0, trainable=False)
            model = mlp()
            model.compile(sgd(), lambda y, p: factor * tf.reduce_mean((y - p) ** 2, -1))
        return model, factor

    with in_one_process():
        model, factor = create()
        fit(model, tmp_path, epochs=1)
        factor.assign(0.5)
        fit(model, tmp_path, epochs=2)
        assert factor.numpy() == 0.5
        model, factor = create()  # as by a notebook's cell that is run again
        fit(model, tmp_path, epochs=3)
        assert factor.numpy() == 0.5


@pytest.mark.slow
def test_the_weights_that_the_end_of_training_assigns_are_no_change(tmp_path):
    model = model_of(lambda: keras.optimizers.SGD(0.1, use_ema=True))
    check_changed_weights(model, tmp_path / "averaged")
    stopping = keras.callbacks.EarlyStopping(
        "loss", mode="max", patience=9, restore_best_weights=True
    )
    check_changed_weights(model_of(sgd), tmp_path / "best", stopping)


@pytest.mark.slow
def test_a_restarted_script_does_not_lose_its_change_of_the_weights(tmp_path):
    fit(model_of(sgd), tmp_path, epochs=1)
    with in_one_process():
        model = model_of(sgd)
        assert fit(model, tmp_path, epochs=1) == []
        model.set_weights([weight / 2 for weight in model.get_weights()])
        with pytest.raises(CheckpointError, match="weights have changed"):
            fit(model, tmp_path, epochs=2)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_changed_weights_are_found_on_all_ranks():
    for name, settings in {
        "replicated": {},
        "sharded": {"shard_weights": True},
        "diloco": {"sync": tfdist.sync.DiLoCo(every_steps=3)},
    }.items():
        check_changed_weights(model_of(sgd, tfdist.HierarchicalStrategy(**settings)), name)

    with tfdist.HierarchicalStrategy(shard_weights=True).scope():
        model = keras.Sequential([keras.Input((6,)), dense(40_000, 1), dense(1, 2)])
        model.compile(keras.optimizers.SGD(1e-7), "mse")
    with in_one_process():
        fit(model, "last shard", epochs=1)
        weights = model.get_weights()
        weights[0][-1, -1] = 5
        model.set_weights(weights)
        with pytest.raises(CheckpointError, match="weights have changed"):
            fit(model, "last shard", epochs=2)

    with tfdist.HierarchicalStrategy(pipelined=True).scope():
        pipeline = tfdist.pipeline.PipelineModel(mlp(), microbatches=2)
        pipeline.compile(sgd(), "mse")
    check_changed_weights(pipeline, "pipeline")
