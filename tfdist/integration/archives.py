"""Keeps the `.keras` files of sharded models out of memory."""

from __future__ import annotations

from tfdist._compat.keras_version import keras, keras_module
from tfdist._compat.patches import Patch, patch
from tfdist.comm.process_group import is_ours
from tfdist.compatibility import Feature
from tfdist.step.runner import runner_of


@patch(
    "Keras 3 holds a whole `.keras` file in memory if the weights would fit; it counts neither "
    "optimizer state nor other ranks.",
    targets={"keras.src.saving.saving_lib": ["is_memory_sufficient"]},
)
def patch_archives(patch: Patch) -> None:
    """Has Keras write and read the variables through a temporary file, one at a time."""
    module = keras_module("src.saving.saving_lib")
    original = module.is_memory_sufficient

    def is_memory_sufficient(model: keras.Model) -> bool:
        strategy = getattr(model, "distribute_strategy", None)
        features = runner_of(strategy).features if is_ours(strategy) else {}
        return (
            Feature.SHARDING not in features
            and Feature.WEIGHT_SHARDING not in features
            and bool(original(model))
        )

    patch.set(module, "is_memory_sufficient", is_memory_sufficient)
