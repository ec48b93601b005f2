"""Files, single batches, and callbacks."""

import pathlib
import tempfile

import keras
import pytest
import tensorflow as tf

from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.pipeline_model import assert_close, branching, chain, compiled, fit
from tests.support.references import plain_reference
from tests.support.training import some_data
from tfdist import callbacks
from tfdist._compat.variables import all_variables, unwrap
from tfdist.errors import IncompatibleFeaturesError
from tfdist.pipeline import PipelineModel


@pytest.mark.slow
@on_ranks(Layout(1, 3))
def test_a_saved_model_resumes():
    data = some_data(samples=24)
    for schedule, build in (("spectrain", branching), ("gpipe", chain)):
        model = compiled(PipelineModel(build(), 3, schedule, 2, "parameters", recompute=True))
        fit(model, data)
        with tempfile.TemporaryDirectory() as folder:
            path = str(pathlib.Path(folder) / "model.keras")
            model.save(path)
            loaded = keras.models.load_model(path)
        assert (loaded.schedule, loaded.microbatches, loaded.recompute) == (schedule, 2, True)
        assert_close(loaded.model.get_weights(), model.model.get_weights(), 0)
        for candidate in (model, loaded):
            fit(candidate, data)
        assert_close(loaded.model.get_weights(), model.model.get_weights())
        assert type(loaded.unpipelined()) is type(build())


def check_weights_and_optimizer_state_are_on_the_devices_of_their_stages():
    model = compiled(
        PipelineModel(chain(), 2, "stale", balance=[2, 2]), keras.optimizers.Adam(0.01)
    )
    fit(model, some_data())
    variables = [unwrap(v) for v in model.model.trainable_variables]
    assert [v.device[-5:] for v in variables] == ["CPU:0"] * 4 + ["CPU:1"] * 4
    slot_devices = {tuple(v.shape): set() for v in variables}
    for slot in all_variables(model)[len(model.variables) :]:
        if tuple(slot.shape) in slot_devices:
            slot_devices[tuple(slot.shape)].add(slot.device[-5:])
    assert slot_devices == {
        (6, 6): {"CPU:0", "CPU:1"},
        (6,): {"CPU:0", "CPU:1"},
        (6, 1): {"CPU:1"},
        (1,): {"CPU:1"},
    }


def check_evaluation_runs_on_the_devices_of_the_stages():
    model = compiled(PipelineModel(chain(), 2, balance=[2, 2]), jit_compile=True)
    assert model.get_compile_config()["jit_compile"] is True
    graph = tf.function(model.call).get_concrete_function(tf.TensorSpec([2, 6])).graph
    assert [
        operation.device[-5:] for operation in graph.get_operations() if operation.type == "MatMul"
    ] == ["CPU:0"] * 2 + ["CPU:1"] * 2


def check_single_batches_and_interruptions():
    """One batch is an epoch. "stale" and "1f1b" begin and end their epochs by the same code as
    these schedules.
    """
    x, y = some_data(samples=4)

    def train_plain():
        plain = compiled(chain())
        plain.train_on_batch(x, y)
        return plain.get_weights()

    expected = plain_reference("chain after one batch", train_plain)
    for schedule in ("spectrain", "stash", "gpipe"):
        model = compiled(PipelineModel(chain(), 2, schedule, 2, "parameters"))
        model.train_on_batch(x, y)
        assert model.minibatches_under_way == 0
        if schedule in ("gpipe", "stash"):
            assert_close(model.model.get_weights(), expected)
        check_an_interrupted_fit_leaves_nothing_in_flight(model)


class Watch(keras.callbacks.Callback):
    def __init__(self):
        super().__init__()
        self.under_way = []

    def on_train_batch_end(self, batch, logs=None):
        self.under_way.append(self.model.minibatches_under_way)


@pytest.mark.slow
@on_ranks(Layout(1, 3))
def test_callbacks():
    data = some_data(samples=24)
    watch = Watch()
    model = compiled(PipelineModel(chain(), 3, "spectrain", balance="parameters"))
    stop = keras.callbacks.EarlyStopping(
        "val_loss", patience=0, restore_best_weights=True, baseline=-1.0
    )
    history = fit(
        model,
        data,
        validation_data=data,
        epochs=5,
        callbacks=[watch, callbacks.LearningRateWarmup(1), stop],
    )
    assert watch.under_way == [1, 2, 2, 2, 2, 0] * len(history["loss"])
    with tempfile.TemporaryDirectory() as folder:
        fit(model, data, callbacks=[callbacks.CheckpointAndResume(folder)])


def check_an_interrupted_fit_leaves_nothing_in_flight(model):
    class Stop(keras.callbacks.Callback):
        def on_train_batch_end(self, batch, logs=None):
            if batch == 2:
                raise KeyboardInterrupt

    data = some_data(samples=24)
    with pytest.raises(KeyboardInterrupt):
        fit(model, data, callbacks=[Stop()])
    before = int(model.optimizer.iterations.numpy())
    fit(model, data)
    assert model.minibatches_under_way == 0
    assert int(model.optimizer.iterations.numpy()) == before + 12


class OwnStep(keras.Model):
    def train_step(self, data):
        raise NotImplementedError


def check_a_custom_train_step_is_refused():
    inputs = keras.Input((6,))
    with refused(IncompatibleFeaturesError, pipeline=True, custom_step="OwnStep"):
        PipelineModel(OwnStep(inputs, keras.layers.Dense(1)(inputs), name="mine"), 1)


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_placement_single_batches_interruptions_and_custom_steps():
    check_weights_and_optimizer_state_are_on_the_devices_of_their_stages()
    check_evaluation_runs_on_the_devices_of_the_stages()
    check_single_batches_and_interruptions()
    check_a_custom_train_step_is_refused()
