"""What an earlier release has stored opens, and training resumes from it as it did in that
release.
"""

import inspect
import json
import logging.handlers
import pathlib

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.compat import cases, feature_cases, format_cases
from tests.compat.releases import archive, RELEASES, unpack, WITH_OLD_DEFAULTS
from tests.support.harness import Layout, on_ranks
from tfdist.errors import CheckpointError
from tfdist.state.checkpoint_file import FORMAT

# Processors round differently; state that is lost changes weights by 1e-3 and more.
TOLERANCE = {"rtol": 1e-4, "atol": 1e-5}


def saved_models():
    for release in RELEASES:
        with archive(release) as file:
            yield from (
                (release, name.removesuffix(".keras"))
                for name in sorted(file.namelist())
                if name.endswith(".keras")
            )


def assert_close(actual, expected, path):
    """Compares what is expected; the state of a callback may have gained entries."""
    if isinstance(expected, dict):
        for key, value in expected.items():
            assert_close(actual[key], value, f"{path}/{key}")
    elif expected is None:
        assert actual is None, path
    else:
        assert np.shape(actual) == np.shape(expected), path
        np.testing.assert_allclose(actual, expected, err_msg=path, **TOLERANCE)


def assert_resumes(release, name, strategy, folder):
    checkpoints = unpack(release, folder) / "checkpoints"
    expected = json.loads((checkpoints / f"{name}.json").read_text())
    if name == "callbacks" and release in RELEASES[: RELEASES.index("1.3.0")]:
        # Up to 1.2.0, `ReduceLROnPlateau` logged the base instead of the rate that was used. Only
        # Keras 2 has stored both; the weights show the rates on either.
        logs = expected["logs"]
        if "lr" in logs:
            logs["lr"] = logs["learning_rate"]
        else:
            del logs["learning_rate"]
    # A training that starts over would end with the same weights.
    assert expected["steps"] < 4 * cases.EPOCHS
    assert_close(cases.train(name, strategy, checkpoints / name), expected, f"{release}/{name}")


@pytest.mark.every_stack
@pytest.mark.parametrize(("release", "name"), list(saved_models()))
@pytest.mark.essential
def test_a_saved_model_continues_training(release, name, tmp_path):
    model = keras.models.load_model(unpack(release, tmp_path) / f"{name}.keras")
    cases.three_steps(model, name)
    assert_close(cases.weights_of(model), json.loads((tmp_path / f"{name}.json").read_text()), name)


@pytest.mark.every_stack
@pytest.mark.parametrize(
    "name", [name for name, case in cases.TRAININGS.items() if case.ranks == 1]
)
@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.essential
def test_a_checkpoint_of_one_process_resumes(release, name, tmp_path, caplog):
    caplog.set_level(logging.WARNING, "tfdist")
    assert_resumes(
        release,
        name,
        tf.distribute.get_strategy() if name == "pipeline" else tfdist.HierarchicalStrategy(),
        tmp_path,
    )
    assert ("tfdist 0.1.0" in caplog.text) == ((release, name) == ("0.1.0", "two_optimizers"))


def assert_two_ranks_resume(releases, strategy):
    for release in releases:
        for name in (name for name, case in cases.TRAININGS.items() if case.ranks == 2):
            assert_resumes(
                release, name, strategy, pathlib.Path(f"{release}-{name}-{strategy.rank}")
            )


# Each release adds minutes over all stacks, so CI takes the one that needs the most migration.
@pytest.mark.slow
@pytest.mark.every_stack
@on_ranks(Layout(2, 1, "mpi"))
def test_two_ranks_resume_from_the_first_release_and_from_new_formats():
    strategy = tfdist.HierarchicalStrategy(sync_batch_norm=False)  # as when they were written
    assert_two_ranks_resume(RELEASES[:1], strategy)
    assert_resumes("formats/4", "dgc", strategy, pathlib.Path(f"4-{strategy.rank}"))
    for number in range(5, FORMAT + 1):
        folder = unpack(f"formats/{number}", f"{number}-{strategy.rank}")
        for name, train in format_cases.trainings(number).items():
            actual = train(strategy, folder / name, resumes=True)
            assert_close(actual, json.loads((folder / f"{name}.json").read_text()), name)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_two_ranks_resume_from_later_releases():
    for release in RELEASES[1:]:
        settings = {"sync_batch_norm": False} if release in WITH_OLD_DEFAULTS else {}
        assert_two_ranks_resume([release], tfdist.HierarchicalStrategy(**settings))


def assert_each_feature_resumes(releases):
    rank = tfdist.HierarchicalStrategy().rank
    tf.get_logger().addHandler(logged := logging.handlers.BufferingHandler(10**6))
    for release in releases:
        folder = unpack(f"features/{release}", f"{release}-{rank}")
        for name in feature_cases.features_of(release):
            actual = feature_cases.train(name, folder / name, 3)
            assert actual["epochs"] == [2]
            assert_close(
                actual, json.loads((folder / f"{name}.json").read_text()), f"{release}/{name}"
            )
    assert not [
        record.getMessage() for record in logged.buffer if "AutoGraph" in record.getMessage()
    ]


@pytest.mark.slow
@pytest.mark.every_stack
@on_ranks(Layout(2, 1, "mpi"))
def test_each_feature_resumes_from_its_oldest_fixture():
    assert_each_feature_resumes(RELEASES[1:2])


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_each_feature_resumes_from_later_releases():
    assert_each_feature_resumes(RELEASES[2:])


@pytest.mark.every_stack
def test_a_checkpoint_of_format_2_is_refused_for_another_model(tmp_path):
    folder = unpack("0.1.0", tmp_path) / "checkpoints" / "rmsprop_to_sgd"
    model = cases.compiled(cases.network(), cases.sgd())
    with pytest.raises(CheckpointError, match=" in the file, SGD here"):
        model.fit(
            cases.dataset(),
            shuffle=False,
            verbose=0,
            callbacks=[tfdist.callbacks.CheckpointAndResume(folder)],
        )


@pytest.mark.every_stack
def test_every_callback_is_in_the_stored_training(tmp_path):
    public = {name for name, _ in inspect.getmembers(tfdist.callbacks, inspect.isclass)}
    assert public - {type(callback).__name__ for callback in cases.every_callback(tmp_path)} == {
        "CheckpointAndResume",
        "LargeBatch",  # it excludes some of the others, so feature_cases.py has it
        "RankZeroOnly",  # it has no state of its own
    }
