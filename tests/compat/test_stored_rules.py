"""What was stored under an earlier default keeps its rule, or is refused with the argument."""

import keras
import pytest

import tfdist
from tests.compat import cases
from tests.compat.releases import unpack, WITH_OLD_DEFAULTS
from tests.support.errors import refused
from tests.support.pipeline.pipeline_model import assert_close
from tests.support.state.stored import files, load, save
from tfdist._compat.keras_version import KERAS_3
from tfdist.callbacks import CheckpointAndResume
from tfdist.errors import CheckpointError
from tfdist.optimizers import DGC, GradientAccumulation
from tfdist.pipeline import PipelineModel

pytestmark = pytest.mark.every_stack
WITH_LARS = {"trust_coefficient": 0.1}


def train(model, folder, epochs):
    callbacks = [CheckpointAndResume(folder, keep=1, restore_history=False)]
    history = model.fit(
        cases.dataset(), epochs=epochs, shuffle=False, verbose=0, callbacks=callbacks
    )
    return history.epoch


def with_dgc(wrap=lambda optimizer: optimizer, **rule):
    with tfdist.HierarchicalStrategy().scope():
        dgc = DGC(0.05, sparsity=0.7, rampup=(), dense_below=8, **rule)
        return cases.compiled(cases.network(), wrap(dgc))


def pipeline(**schedule):
    model = PipelineModel(cases.network(), ["CPU:0"] * 2, balance="parameters", **schedule)
    return cases.compiled(model, cases.sgd())


def remove_rules(folder):
    """Leaves the metadata that 1.4.0 wrote."""
    about, arrays = load(folder)
    files(folder)[0].unlink()
    later = ("arrays", "flush_momentum", "schedule")
    save(folder, {key: value for key, value in about.items() if key not in later}, arrays)


@pytest.mark.parametrize(
    ("arguments", "flushes", "is_older"),
    [
        ({}, False, False),
        pytest.param(WITH_LARS, False, True, marks=pytest.mark.slow),
        pytest.param(
            {"wrap": lambda dgc: GradientAccumulation(dgc, 2)}, True, True, marks=pytest.mark.slow
        ),
    ],
)
def test_dgc_resumes_with_the_rule_of_its_checkpoint(tmp_path, arguments, flushes, is_older):
    expected = with_dgc(flush_momentum=flushes, **arguments)
    train(expected, tmp_path / "whole", 3)

    folder = tmp_path / "parts"
    train(with_dgc(flush_momentum=flushes, **arguments), folder, 1)
    if is_older:
        remove_rules(folder)
    for epoch in (1, 2):  # a resumed run passes the rule on
        model = with_dgc(**arguments)
        assert train(model, folder, epoch + 1) == [epoch]
    assert_close(model.get_weights(), expected.get_weights(), 1e-6)

    model.save(tmp_path / "model.keras")
    loaded = keras.models.load_model(tmp_path / "model.keras")
    assert_close(loaded.optimizer.variables, expected.optimizer.variables, 1e-6)


@pytest.mark.skipif(not KERAS_3, reason="Keras 2 stores optimizers in a file of weights otherwise")
@pytest.mark.parametrize("arguments", [{}, WITH_LARS])
def test_weights_with_the_state_of_another_rule_need_the_argument(tmp_path, arguments):
    def built(**rule):
        model = with_dgc(**rule, **arguments)
        with model.distribute_strategy.scope():
            model.optimizer.build(model.trainable_variables)
        return model

    path = tmp_path / "model.weights.h5"
    for rule in ({}, {"flush_momentum": False}):
        saved = built(**rule)
        saved.optimizer.iterations.assign(7)
        saved.save_weights(path)
        model = built(**rule)
        model.load_weights(path)
        assert int(model.optimizer.iterations.numpy()) == 7
    with pytest.raises(ValueError, match="pass `flush_momentum`"):  # Keras collects the errors
        built().load_weights(path)


@pytest.mark.parametrize("release", WITH_OLD_DEFAULTS)
def test_a_saved_dgc_keeps_the_rule_of_the_paper(release, tmp_path):
    model = keras.models.load_model(unpack(release, tmp_path) / "dgc.keras")
    assert model.optimizer.flush_momentum is False


def test_a_saved_pipeline_keeps_the_earlier_default():
    config = pipeline(schedule="spectrain").get_config() | {"is_default_schedule": True}
    assert cases.compiled(PipelineModel.from_config(config), cases.sgd()).schedule == "spectrain"


@pytest.mark.parametrize("release", WITH_OLD_DEFAULTS)
def test_a_pipeline_checkpoint_of_a_release_needs_a_named_schedule(release, tmp_path):
    folder = unpack(release, tmp_path) / "checkpoints" / "pipeline"
    with refused(CheckpointError, stored_schedule=None):
        train(pipeline(), folder, cases.EPOCHS)


def test_the_default_schedule_resumes_only_its_own_checkpoints(tmp_path):
    assert train(pipeline(), tmp_path, 1) == [0]
    assert train(pipeline(), tmp_path, 2) == [1]
    assert train(pipeline(schedule="stash"), tmp_path, 3) == [2]
    with refused(CheckpointError, stored_schedule="stash"):
        train(pipeline(), tmp_path, 4)
