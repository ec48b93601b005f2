"""Warns of a `keras.distribution` as soon as one is set."""

import functools

from tfdist._compat.keras_version import keras, keras_module
from tfdist._compat.patches import Patch, patch
from tfdist.integration.rank_zero import is_rank_zero
from tfdist.strategy.checks import warn_of_keras_distribution


def watch_keras_distribution() -> None:
    """Warns on rank 0 of the distribution that is set, or of one that is set later."""
    if hasattr(keras, "distribution"):
        _patch_set_distribution()
        _warn()


def _warn() -> None:
    if is_rank_zero():
        warn_of_keras_distribution()


@patch(
    "A `keras.distribution` does nothing on TensorFlow, but makes KerasHub's `generate` fail with "
    "an `AttributeError`, which may be before any other Keras method runs.",
    targets={
        "keras.distribution": ["set_distribution"],
        "keras.src.distribution.distribution_lib": ["set_distribution"],
    },
)
def _patch_set_distribution(patch: Patch) -> None:
    module = keras_module("src.distribution.distribution_lib")
    original = module.set_distribution

    @functools.wraps(original)
    def set_distribution(value: object) -> None:
        original(value)
        _warn()

    patch.set(keras.distribution, "set_distribution", set_distribution)
    patch.set(module, "set_distribution", set_distribution)  # `Distribution.scope` calls this one
