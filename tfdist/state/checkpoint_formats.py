"""Whether a checkpoint fits a model, and its upgrade from an earlier format.

Formats 3 to 5 hold the same arrays, and differ in how they store them. Format 6 only adds to them:
state outside the model, attributes of callbacks, and what identifies the run.
Format 2, which 0.1.0 wrote, differs from format 3 in three ways: names in the signature still have
Keras's counters, only the optimizer that the model was compiled with is saved, and some optimizers
had fewer state variables.
"""

from __future__ import annotations

import logging
import pathlib
import re
from collections.abc import Sequence

import numpy as np

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.nested import nested
from tfdist._compat.optimizers.slots import added_slots
from tfdist._compat.variables import extra_optimizers
from tfdist.comm.process_group import group_of
from tfdist.errors import CheckpointError
from tfdist.state.checkpoint_file import FORMAT, READABLE_FORMATS
from tfdist.state.checkpoint_reader import Checkpoint
from tfdist.state.pipeline_migration import migrate_pipeline
from tfdist.state.placement import saved_by
from tfdist.state.training_state import (
    build_optimizer,
    signature,
    training_variables,
    variables_of_optimizer,
)

_log = logging.getLogger(__name__)


def adapt(checkpoint: Checkpoint, model: keras.Model, directory: pathlib.Path | str) -> Checkpoint:
    """Upgrades a checkpoint to the current format.

    Raises `CheckpointError` if this model cannot resume from it.
    """
    about = checkpoint.about
    if about.get("format") not in READABLE_FORMATS:
        raise CheckpointError(
            "These checkpoints are from another version of tfdist; this one reads formats "
            f"{READABLE_FORMATS[0]} to {FORMAT}.",
            directory=str(directory),
            format=about.get("format"),
        )
    needed = {"random", "metrics"} if about["place"]["step"] else {"random"}
    if missing := sorted(needed - checkpoint.shapes.keys()):
        raise CheckpointError(
            "The newest checkpoint lacks a part of the training state: remove it, or use another "
            "directory.",
            directory=str(directory),
            missing=missing,
        )
    if not model.trainable_variables:
        raise CheckpointError(
            "The model has no weights to restore yet: call it, or its parts, on a batch before "
            "`fit`.",
            directory=str(directory),
            model=type(model).__name__,
        )
    if about["format"] <= 3:
        checkpoint = migrate_pipeline(checkpoint, model)
        about = checkpoint.about
    is_current = about["format"] > 2
    saved = about["model"] if is_current else _upgrade_signature(about["model"], model)
    own = signature(model)
    if saved != own:
        differences = (
            f"{first} in the file, {second} here"
            for first, second in zip(saved, own, strict=False)
            if first != second
        )
        raise CheckpointError(
            "These checkpoints are from another model or optimizer; use another directory, or "
            "remove them.",
            directory=str(directory),
            difference=next(differences, f"{len(saved)} variables in the file, {len(own)} here"),
        )
    if is_current:
        return checkpoint
    if extra_optimizers(model) and group_of(model.distribute_strategy).rank == 0:
        _log.warning(
            "%s is from tfdist 0.1.0, which saved only the optimizer of `compile`: the others "
            "are reset.",
            directory,
        )
    return _upgrade_arrays(checkpoint, model)


def _upgrade_signature(saved: Sequence[str], model: keras.Model) -> list[str]:
    """Converts a signature to format 3, with the model's optimizers that the file lacks."""
    others: list[str] = []
    for optimizer in extra_optimizers(model):
        others.extend(type(inner).__name__ for inner in nested(optimizer))
    classes = [entry for entry in saved if " " not in entry]
    return [*classes, *others, *(re.sub(r"_\d+", "", entry) for entry in saved if " " in entry)]


def _upgrade_arrays(checkpoint: Checkpoint, model: keras.Model) -> Checkpoint:
    """Renumbers the arrays for format 3, and builds the optimizer. The signatures must match."""
    with model.distribute_strategy.scope():
        for inner in nested(model.optimizer):
            build_optimizer(model, inner)
    saved = checkpoint.arrays
    others = extra_optimizers(model)
    added = added_slots(model.optimizer)
    unsaved = {
        id(variable) for optimizer in others for variable in variables_of_optimizer(optimizer)
    }
    arrays = {name: saved[name] for name in ("random", "metrics") if name in saved}
    # Without weights to be built with, the other optimizers are built by their first step, as they
    # were in 0.1.0.
    arrays |= {f"trained{number}": np.zeros(0, int) for number in range(1, len(others) + 1)}
    position = 0
    skipped = []
    for index, variable in enumerate(training_variables(model)):
        if id(variable) in added:
            arrays[f"v{index}"] = np.zeros(variable.shape, variable.dtype.as_numpy_dtype)
        elif id(variable) in unsaved:
            skipped.append(index)
        else:
            name, placement = saved_by(saved.keys(), position)
            arrays[f"{placement.key}{index}"] = saved[name]
            position += 1
    return Checkpoint({**checkpoint.about, "unsaved": skipped}, arrays)
