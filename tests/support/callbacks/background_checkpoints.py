"""Compares a preempted run with an undisturbed one."""

import numpy as np
import pytest

from tests.support.callbacks.checkpoint_and_resume import (
    assert_same_weights,
    Noise,
    run,
    unsaved,
)
from tfdist.callbacks import CheckpointAndResume
from tfdist.callbacks._parts.resumption import callbacks_of


def preempted(folder, moments, **kwargs):
    """Compares an undisturbed run with one that is preempted after each of these numbers of steps
    and epochs' ends of a start.
    """
    uninterrupted, expected = run(f"{folder}/whole", 3, Noise(), **kwargs)
    left = []

    def count(*args, **kwargs):
        left.pop()
        if not left:
            callbacks_of(CheckpointAndResume)[0].on_preemption()
            raise InterruptedError

    for moment in moments:
        left += range(moment)
        with pytest.raises(InterruptedError):
            run(
                f"{folder}/parts",
                3,
                Noise(),
                unsaved(on_train_batch_end=count, on_epoch_end=count),
                **kwargs,
            )
    parts, history = run(f"{folder}/parts", 3, Noise(), **kwargs)
    assert_same_weights(parts, uninterrupted)
    assert history.epoch == [1, 2]
    np.testing.assert_allclose(history.history["loss"], expected.history["loss"][1:], rtol=1e-6)
