"""Finds what Keras 2 and Keras 3 keep in different places, or what only one of them has."""

from __future__ import annotations

from types import ModuleType
from typing import NamedTuple

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3, keras_module


class Downloader(NamedTuple):
    """The code behind `keras.utils.get_file`."""

    module: ModuleType
    extract_name: str
    has_folder_per_archive: bool  # otherwise, archives are extracted into the download folder


def downloader() -> Downloader:
    """Returns where Keras downloads and extracts files."""
    if KERAS_3:
        module = keras_module("src.utils.file_utils")
        return Downloader(module, "extract_archive", has_folder_per_archive=True)
    module = keras_module("src.utils.data_utils")
    return Downloader(module, "_extract_archive", has_folder_per_archive=False)


def model_writers() -> list[tuple[ModuleType, str]]:
    """Returns the module and name of each function that writes a model or its weights to a file."""
    writers = [("saving.saving_lib", "save_model"), ("saving.saving_lib", "save_weights_only")]
    if KERAS_3:
        writers.append(("legacy.saving.legacy_h5_format", "save_model_to_hdf5"))
    else:
        writers.append(("saving.legacy.hdf5_format", "save_model_to_hdf5"))
        writers.append(("saving.legacy.save", "save_weights"))
        writers.append(("saving.legacy.saved_model.save", "save"))
    return [(keras_module(f"src.{module}"), name) for module, name in writers]


def trainer_module() -> ModuleType:
    """Returns the module that defines `fit` and `predict`."""
    return keras_module("src.backend.tensorflow.trainer" if KERAS_3 else "src.engine.training")


def legacy_optimizer_classes() -> tuple[type, ...]:
    """Returns the base classes of optimizers that do not derive from `Optimizer`."""
    return () if KERAS_3 else (keras.optimizers.legacy.Optimizer,)


def ema_swap_classes() -> tuple[type, ...]:
    """Returns the callbacks that swap weights with their moving averages; Keras 2 has none."""
    return (keras.callbacks.SwapEMAWeights,) if KERAS_3 else ()


def keras_distribution() -> object | None:
    """Returns the `keras.distribution` that the program has set, if any."""
    return keras.distribution.distribution() if KERAS_3 else None


def filters_tracebacks() -> bool:
    """Returns whether Keras hides its own frames from errors."""
    settings = keras.config if KERAS_3 else tf.debugging
    return settings.is_traceback_filtering_enabled()
