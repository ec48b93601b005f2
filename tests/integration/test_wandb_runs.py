"""What other ranks pass to W&B, seen by a stand-in; `trackers.py` runs the real package."""

import os
import sys
import types
from unittest import mock

import pytest

from tfdist.integration.trackers import wandb_runs


@pytest.mark.parametrize(
    ("is_rank_zero", "expected"), [(True, ("offline", None)), (False, ("disabled", "false"))]
)
def test_a_disabled_run_reports_no_errors(is_rank_zero, expected, monkeypatch):
    wandb = types.ModuleType("wandb")
    wandb.init = lambda mode: (mode, os.environ.get("WANDB_ERROR_REPORTING"))
    monkeypatch.setitem(sys.modules, "wandb", wandb)
    monkeypatch.setattr(wandb_runs, "is_rank_zero", lambda: is_rank_zero)
    wandb_runs.patch_wandb()
    try:
        with mock.patch.dict(os.environ):
            os.environ.pop("WANDB_ERROR_REPORTING", None)
            assert wandb.init(mode="offline") == expected
    finally:
        wandb_runs.patch_wandb.undo()
