"""Frees the device memory of the full weights that KerasHub's `generate` has gathered."""

from __future__ import annotations

import contextlib
import functools
import importlib
from collections.abc import Callable

from tfdist._compat.keras_version import keras
from tfdist._compat.patches import Patch, patch
from tfdist._compat.variables import model_variables
from tfdist.sharding.weights.variable import sharded_among


@patch(
    "`generate` runs outside of `Strategy.run`, and has no callbacks. Without a hook at its end, "
    "the whole model would stay on the device, beside its shards.",
    targets={
        "keras_hub.models.CausalLM": ["generate"],
        "keras_hub.models.ImageToImage": ["generate"],
        "keras_hub.models.Inpaint": ["generate"],
        "keras_hub.models.TextToImage": ["generate"],
    },
)
def patch_generate(patch: Patch) -> None:
    """Patches `generate` to move the gathered weights from the device to the host when it ends."""
    models = importlib.import_module("keras_hub.models")
    for path in patch.targets:
        task = getattr(models, path.rpartition(".")[2], None)
        if task is not None:  # Older versions of KerasHub have fewer.
            patch.set(task, "generate", _releasing_weights(task.generate))


def _releasing_weights(generate: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(generate)
    def generate_and_release(self: keras.Model, *args: object, **kwargs: object) -> object:
        with contextlib.ExitStack() as stack:
            for sharded in sharded_among(model_variables(self)):
                stack.enter_context(sharded.temporarily_on_device())
            return generate(self, *args, **kwargs)

    return generate_and_release
