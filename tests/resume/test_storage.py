"""A disk that ranks share, and a directory that two runs share."""

import shutil
import socket
from unittest import mock

import keras
import numpy as np
import pytest

from tests.support.callbacks.checkpoint_and_resume import assert_same_weights, run
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist import HierarchicalStrategy
from tfdist.callbacks import CheckpointAndResume
from tfdist.errors import CheckpointError
from tfdist.state.position import TrainingPosition
from tfdist.state.scratch_space import scratch_folder, ScratchBudget
from tfdist.state.storage import storage_at


@pytest.mark.parametrize("is_staggered", [False, True])
def test_the_ranks_of_a_host_take_half_of_the_free_space_together(is_staggered):
    free = 1400
    budgets = [ScratchBudget(7) for _ in range(7)]
    for index in np.arange(7 * 200) // 200 if is_staggered else np.arange(7 * 200) % 7:
        try:
            budgets[index].take(1, free)
            free -= 1
        except OSError:
            continue
    assert 700 <= free < 900


def test_a_missing_tmpdir_is_not_replaced_by_another(monkeypatch, tmp_path):
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))
    assert scratch_folder() == str(tmp_path / "missing")


@pytest.mark.parametrize("name", ["epoch-000001.tfdist", "epoch-000002.tfdist"])
def test_a_second_run_in_the_directory_is_named(name, tmp_path):
    run(tmp_path / "other", 2)

    def intrude(epoch, logs):
        if epoch == 1:
            shutil.copy(tmp_path / "other" / name, tmp_path / "own")

    callback = keras.callbacks.LambdaCallback(on_epoch_end=intrude)
    with pytest.raises(CheckpointError, match="Another run is saving checkpoints"):
        run(tmp_path / "own", 3, callback, settings={"background": False})
    assert (tmp_path / "own" / name).read_bytes() == (tmp_path / "other" / name).read_bytes()


def test_a_file_that_another_run_has_cleaned_up_is_named(tmp_path):
    def clean_up(path):
        if path != tmp_path:
            path.unlink()

    with mock.patch("tfdist.state.storage.sync", clean_up):
        with pytest.raises(CheckpointError, match="Another run is saving checkpoints"):
            storage_at(tmp_path).write_probe("probe")


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_checkpoints_that_only_another_host_has_are_refused():
    strategy = HierarchicalStrategy()
    run(f"host{strategy.rank}", 1, strategy=strategy)
    moved = f"host{1 - strategy.rank}"
    with refused(CheckpointError, checkpoint="epoch-000001.tfdist", host=socket.gethostname()):
        run(moved, 2, strategy=strategy)
    if strategy.is_chief:
        shutil.copytree("host0", moved, dirs_exist_ok=True)
    parts, history = run(moved, 2, strategy=strategy)
    assert history.epoch == [1]
    assert_same_weights(parts, run("whole", 2, strategy=strategy)[0])


def test_nothing_is_saved_outside_of_a_fit(tmp_path):
    assert not CheckpointAndResume(tmp_path).save_now(TrainingPosition(1, 0, 0, 0))
