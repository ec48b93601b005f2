"""After a restart, `fit` returns the history that it would have without the interruption."""

import keras
import numpy as np
import pytest

from tests.support.callbacks.checkpoint_and_resume import sgd, Stop
from tests.support.references import plain_reference
from tests.support.restarts import in_one_process
from tests.support.training import mlp, some_data
from tfdist import HierarchicalStrategy
from tfdist.callbacks import CheckpointAndResume

PHASES = ((0, 2), (2, 4))


class LogBias(keras.callbacks.Callback):
    def on_epoch_end(self, epoch, logs=None):
        logs["bias"] = self.model.get_weights()[1]


def histories_of(phases, create_callbacks=list):
    """Calls `fit` for each pair of `initial_epoch` and `epochs`, as a fine-tuning script does."""
    keras.utils.set_random_seed(1)
    model = mlp()
    model.compile(sgd(), "mse")
    histories = []
    for initial_epoch, epochs in phases:
        history = model.fit(
            *some_data(),
            batch_size=12,
            initial_epoch=initial_epoch,
            epochs=epochs,
            shuffle=False,
            verbose=0,
            callbacks=[LogBias(), *create_callbacks()],
        )
        histories.append({"epoch": list(history.epoch), **history.history})
    return histories


@in_one_process()
def start(folder, phases, *others):
    with HierarchicalStrategy().scope():
        return histories_of(phases, lambda: [CheckpointAndResume(folder), *others])


@pytest.mark.every_stack(only=["3"])
@pytest.mark.slow(except_for=["3"])
@pytest.mark.parametrize("crash_epoch", [1, 2, 3])
def test_each_fit_of_a_restarted_script_has_its_own_epochs(crash_epoch, tmp_path):
    expected = plain_reference("histories of two phases", lambda: histories_of(PHASES))
    with pytest.raises(InterruptedError):
        start(tmp_path, PHASES, Stop(crash_epoch, 1))
    for run in ("resumed", "finished"):
        histories = start(tmp_path, PHASES, Stop(99, 0))
        for history, plain in zip(histories, expected, strict=True):
            assert history.keys() == plain.keys() == {"epoch", "loss", "bias"}
            for name, values in plain.items():
                np.testing.assert_allclose(history[name], values, atol=1e-5, err_msg=run)


def test_the_history_ends_with_the_epoch_whose_weights_are_loaded(tmp_path):
    start(tmp_path, [(0, 3)])
    (history,) = start(tmp_path, [(0, 2)])
    assert history["epoch"] == [0, 1, 2]
