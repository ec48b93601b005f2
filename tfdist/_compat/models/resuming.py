"""The position from which `fit` resumes, which `BackupAndRestore` leaves in the model."""

from __future__ import annotations

from collections.abc import Sequence

from tfdist._compat.keras_version import keras, KERAS_3


def resume_position(model: keras.Model) -> list[int]:
    """Returns the restored epoch, and with Keras 2 also the batch."""
    if KERAS_3:
        return [model._initial_epoch or 0]
    state = model._training_state
    return [int(state._ckpt_saved_epoch), int(state._ckpt_saved_batch)]


def set_resume_position(model: keras.Model, position: Sequence[int]) -> None:
    """Makes the running `fit` start at a `resume_position`."""
    if KERAS_3:
        model._initial_epoch = int(position[0]) or None
        return
    epoch, batch = position
    model._training_state._ckpt_saved_epoch.assign(epoch)
    model._training_state._ckpt_saved_batch.assign(batch)


def clear_resume_epoch(model: keras.Model) -> None:
    """Makes the next `fit` start at its own `initial_epoch`."""
    setattr(model, "_initial_epoch" if KERAS_3 else "_training_state", None)
