"""Whether a checkpoint fits a model, and its upgrade from an earlier format."""

from __future__ import annotations

import logging
import pathlib

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import extra_optimizers
from tfdist.comm.process_group import group_of
from tfdist.errors import CheckpointError
from tfdist.state import format_2
from tfdist.state.checkpoint_file import Checkpoint, FORMAT, READABLE_FORMATS
from tfdist.state.training_state import signature

_log = logging.getLogger(__name__)


def adapt(checkpoint: Checkpoint, model: keras.Model, directory: pathlib.Path) -> Checkpoint:
    """Upgrades a checkpoint to the current format; a `CheckpointError` if this model cannot resume from it."""
    about = checkpoint.about
    if about.get("format") not in READABLE_FORMATS:
        raise CheckpointError(
            f"These checkpoints were written by another version of tfdist; this one reads {FORMAT} and {READABLE_FORMATS[0]}.",
            directory=str(directory),
            format=about.get("format"),
        )
    if not model.trainable_variables:
        raise CheckpointError(
            "The model has no weights to restore yet: call it, or its parts, on a batch before `fit`.",
            directory=str(directory),
            model=type(model).__name__,
        )
    is_current = about["format"] == FORMAT
    saved, own = about["model"] if is_current else format_2.upgrade_signature(about["model"], model), signature(model)
    if saved != own:
        differences = (f"{first} in the file, {second} here" for first, second in zip(saved, own, strict=False) if first != second)
        raise CheckpointError(
            "These checkpoints are of another model or optimizer; use another folder, or remove them.",
            directory=str(directory),
            difference=next(differences, f"{len(saved)} variables in the file, {len(own)} here"),
        )
    if is_current:
        return checkpoint
    if extra_optimizers(model) and group_of(model.distribute_strategy).rank == 0:
        _log.warning("%s is of tfdist 0.1.0, which saved only the optimizer of `compile`: the others are reset.", directory)
    return Checkpoint(about, format_2.upgrade_arrays(checkpoint.arrays, model))
