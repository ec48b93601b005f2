"""Carries what earlier cells of a notebook have set to the ranks of `tfdist.run`."""

import contextlib
import dataclasses
import functools
import importlib
import linecache
import os
import random
import sys
from types import ModuleType
from typing import NamedTuple

import cloudpickle
import numpy as np
import wrapt

from tfdist.cluster.model_pickling import dumps, KERAS_PACKAGES

_SETTINGS = ("epsilon", "floatx", "image_data_format")


class KerasSettings(NamedTuple):
    """The global settings of one Keras package."""

    values: dict[str, object]
    policy: str
    custom_objects: dict[str, bytes]
    """The registered classes and functions, each pickled by itself."""


class Generators(NamedTuple):
    """The states of Python's and NumPy's global random generators."""

    python: tuple[object, ...]
    numpy: dict[str, object]

    @classmethod
    def read(cls) -> "Generators":
        return cls(random.getstate(), dict(np.random.get_state(legacy=False)))

    def restore(self) -> None:
        random.setstate(self.python)
        np.random.set_state(self.numpy)


@dataclasses.dataclass
class Session:
    """The global state of a process.

    Attributes:
        sources: The lines of code that has no file, which AutoGraph and tracebacks need.
        keras: The settings of each Keras package that is imported.
        tensorflow_seed: TensorFlow's global seed, if it is set.
        generators: The generators' states; None unless the user has set a seed.
    """

    sources: dict[str, list[str]]
    keras: dict[str, KerasSettings]
    tensorflow_seed: int | None
    generators: Generators | None

    @classmethod
    def read(cls) -> "Session":
        """Returns the state of this process, without importing TensorFlow."""
        cells = [name for name in list(linecache.cache) if not os.path.exists(name)]
        context = sys.modules.get("tensorflow.python.eager.context")
        seed = context.global_seed() if context else None
        # `np.random.seed` discards the seed sequence that NumPy has started with. The public way
        # to read it needs NumPy 1.25.
        sequence = np.random.mtrand._rand._bit_generator._seed_seq  # type: ignore[attr-defined]
        is_seeded = seed is not None or sequence is None
        return cls(
            {name: linecache.getlines(name) for name in cells},
            {name: _read_keras(name) for name in KERAS_PACKAGES if sys.modules.get(name)},
            seed,
            Generators.read() if is_seeded else None,
        )

    def restore(self) -> None:
        """Applies the settings to this process. It does not initialize TensorFlow."""
        for name, lines in self.sources.items():
            linecache.cache[name] = (sum(map(len, lines)), None, lines, name)
        for name, settings in self.keras.items():
            # Unless it is needed now, Keras is left for the function to import, which may first
            # set environment variables.
            if settings.custom_objects or self.tensorflow_seed is not None:
                importlib.import_module(name)
            wrapt.register_post_import_hook(functools.partial(_restore_keras, settings), name)
        if self.tensorflow_seed is not None:
            for name in self.keras:
                sys.modules[name].utils.set_random_seed(int(self.tensorflow_seed) % 2**32)
            importlib.import_module("tensorflow").random.set_seed(self.tensorflow_seed)


def _read_keras(package: str) -> KerasSettings:
    keras = sys.modules[package]
    custom_objects = {}
    for name, value in keras.utils.get_custom_objects().items():
        if ">" in name and isinstance(value, type) and value.__module__.startswith(f"{package}."):
            continue  # Keras 2 registers its own optimizers
        # A rank may not need a class that cannot be pickled; if it does, Keras names the class.
        with contextlib.suppress(Exception):
            if not name.startswith("tfdist>"):
                custom_objects[name] = dumps(value)
    return KerasSettings(
        {name: getattr(keras.backend, name)() for name in _SETTINGS},
        keras.mixed_precision.global_policy().name,
        custom_objects,
    )


def _restore_keras(settings: KerasSettings, keras: ModuleType) -> None:
    for name, value in settings.values.items():
        getattr(keras.backend, f"set_{name}")(value)
    if settings.policy != settings.values["floatx"]:
        keras.mixed_precision.set_global_policy(settings.policy)
    for key, pickled in settings.custom_objects.items():
        value = cloudpickle.loads(pickled)
        prefix, separator, name = key.partition(">")
        if separator:
            keras.utils.register_keras_serializable(prefix, name)(value)
        else:
            keras.utils.get_custom_objects()[key] = value
