"""Checkpoints of state that no rank has whole."""

import pathlib

import keras
import numpy as np
import pytest

from tests.support.callbacks.background_checkpoints import preempted
from tests.support.callbacks.checkpoint_and_resume import assert_same_weights, run, sgd, shuffled
from tests.support.callbacks.snapshot import snapshot
from tests.support.harness import Layout, on_ranks
from tests.support.pipeline.over_ranks import over
from tests.support.training import some_data
from tfdist import HierarchicalStrategy
from tfdist.callbacks import CheckpointAndResume
from tfdist.optimizers import GradientAccumulation


class Shrink(keras.callbacks.Callback):
    """Assigns the weights in a hook that Keras calls again when it resumes within an epoch."""

    def on_epoch_begin(self, epoch, logs=None):
        self.model.set_weights([0.9 * weight for weight in self.model.get_weights()])


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_sharded_weights_resume_replicated_and_the_reverse():
    modes = {"sharded": {"shard_weights": True, "fusion_bytes": 0}, "replicated": {}}
    options = {"data": shuffled, "settings": {"every_steps": 2}}
    for saver, loader in (("sharded", "replicated"), ("replicated", "sharded")):
        copy = snapshot(f"{saver} whole", saver, after_steps=4 + 3)
        uninterrupted, expected = run(
            f"{saver} whole",
            2,
            Shrink(),
            copy,
            strategy=HierarchicalStrategy(**modes[saver]),
            **options,
        )
        weights = uninterrupted.get_weights()
        assert any(pathlib.Path(saver).glob("*-step-*.shard")) == (saver == "sharded")
        parts, history = run(
            saver, 2, Shrink(), strategy=HierarchicalStrategy(**modes[loader]), **options
        )
        assert history.epoch == [1]
        np.testing.assert_allclose(history.history["loss"], expected.history["loss"][1:], rtol=1e-5)
        for mine, theirs in zip(parts.get_weights(), weights, strict=True):
            np.testing.assert_allclose(mine, theirs, atol=1e-6, err_msg=saver)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_accumulated_gradients_resume_with_sharded_weights():
    """Preempted at an epoch's end with gradients pending, and then after an update that resuming
    replays.
    """
    preempted(
        "run",
        [5, 2],
        data=lambda: {**shuffled(), "x": shuffled()["x"].filter(lambda x, y: True)},
        optimizer=lambda: GradientAccumulation(sgd(), 3),
        strategy=HierarchicalStrategy(shard_weights=True, fusion_bytes=0),
    )


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_pipeline_over_ranks_resumes():
    def train():
        strategy, model = over(2, optimizer=sgd())
        history = model.fit(
            *some_data(24),
            batch_size=12,
            epochs=2,
            shuffle=False,
            verbose=0,
            callbacks=[CheckpointAndResume("run", restore_history=False)],
        )
        if strategy.is_chief:
            pathlib.Path("run/epoch-000002.tfdist").unlink()
        return model, history.epoch

    uninterrupted, _ = train()
    parts, epochs = train()
    assert epochs == [1]
    assert any(pathlib.Path("run").glob("*.shard"))
    assert_same_weights(parts, uninterrupted)
