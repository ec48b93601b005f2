"""Disables the runs of Weights & Biases on all ranks but rank 0."""

import functools
import importlib
import os

from tfdist._compat.patches import Patch, patch
from tfdist.integration.rank_zero import is_rank_zero, rank_zero_only


@patch(
    "`wandb.init` would start a run on each rank, and W&B's callbacks refuse to exist without.",
    targets={"wandb": ["init"]},
)
def patch_wandb(patch: Patch) -> None:
    """Gives all ranks but rank 0 a disabled run, which keeps the config but records nothing."""
    wandb = importlib.import_module("wandb")
    init = wandb.init

    @functools.wraps(init)
    def init_on_rank_zero(*args: object, **kwargs: object) -> object:
        # In the shared mode, a script attaches all ranks to one run on purpose.
        if not is_rank_zero() and _requested_mode(kwargs) != "shared":
            kwargs["mode"] = "disabled"
            # Unlike the offline run that the script may have asked for, this one reports errors.
            os.environ.setdefault("WANDB_ERROR_REPORTING", "false")
        return init(*args, **kwargs)

    patch.set(wandb, "init", init_on_rank_zero)


def _requested_mode(arguments: dict[str, object]) -> object:
    settings = arguments.get("settings")
    if isinstance(settings, dict):
        mode = settings.get("mode")
    else:
        mode = getattr(settings, "mode", None)
    return arguments.get("mode") or mode or os.environ.get("WANDB_MODE")


@patch(
    "W&B's callbacks would log the same metrics and model from each rank that has a run.",
    targets={
        "wandb.integration.keras.WandbMetricsLogger": ["on_epoch_end", "on_batch_end"],
        "wandb.integration.keras.WandbModelCheckpoint": ["_log_ckpt_as_artifact"],
    },
)
def patch_wandb_callbacks(patch: Patch) -> None:
    """Makes W&B's callbacks log metrics and upload checkpoints on rank 0 only.

    Every rank still saves the checkpoint, because saving sharded state needs all ranks.
    """
    callbacks = importlib.import_module("wandb.integration.keras")
    for owner, name in (
        (callbacks.WandbMetricsLogger, "on_epoch_end"),
        (callbacks.WandbMetricsLogger, "on_batch_end"),
        (callbacks.WandbModelCheckpoint, "_log_ckpt_as_artifact"),
    ):
        if hasattr(owner, name):
            patch.set(owner, name, rank_zero_only(getattr(owner, name)))
