"""Whether a checkpoint fits a model, and its upgrade from an earlier format."""

import logging
import pathlib

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import more_optimizers
from tfdist.comm.process_group import group_of
from tfdist.state import format_2
from tfdist.state.checkpoint_file import Checkpoint, FORMAT, READABLE_FORMATS
from tfdist.state.training_state import signature

_log = logging.getLogger(__name__)


def adapt(checkpoint: Checkpoint, model: keras.Model, directory: pathlib.Path) -> Checkpoint:
    """The checkpoint in the current format; a ValueError if this model cannot resume from it."""
    about = checkpoint.about
    if about.get("format") not in READABLE_FORMATS:
        raise ValueError(
            f"These checkpoints were written by another version of tfdist. Received: {directory} with format "
            f"{about.get('format')}; this one reads {FORMAT} and {READABLE_FORMATS[0]}."
        )
    if not model.trainable_variables:
        raise ValueError(
            "A model that its first step builds has nothing yet that a checkpoint could be given to: call it, or its parts, on "
            f"a batch before `fit`. Received: {directory} and {type(model).__name__} without weights."
        )
    if about["format"] == FORMAT:
        _check_signature(about["model"], signature(model), directory)
        return checkpoint
    _check_signature(format_2.upgrade_signature(about["model"], model), signature(model), directory)
    if more_optimizers(model) and group_of(model.distribute_strategy).rank == 0:
        _log.warning(
            "A checkpoint of tfdist 0.1.0 holds only the optimizer that the model was compiled with: the others start without "
            "their state. Received: %s.", directory,
        )  # fmt: skip
    return Checkpoint(about, format_2.upgrade_arrays(checkpoint.arrays, model))


def _check_signature(theirs: list[str], mine: list[str], directory: pathlib.Path) -> None:
    differ = [f"{other} in the file, {own} here" for other, own in zip(theirs, mine, strict=False) if other != own]
    differ.append(f"{len(theirs)} variables in the file, {len(mine)} here")
    if theirs != mine:
        raise ValueError(
            "These checkpoints are of another model or optimizer; give another folder, or remove them. Received: "
            f"{directory}, {differ[0]}."
        )
