"""Lets Keras load a saved model that uses tfdist's classes after a bare `import tfdist`.

That import loads neither TensorFlow nor Keras.

Keras finds a class only in its registry of custom objects, and ours register when their module is
imported. So the registry gets a placeholder for each, at once if Keras is imported already and
otherwise as soon as it is. The real class replaces its placeholder.
"""

import importlib
import importlib.abc
import importlib.machinery
import sys
import types
from collections.abc import Callable, Sequence

SERIALIZABLE = {
    **dict.fromkeys(
        ("Blend", "DGC", "GlobalClip", "GradientAccumulation", "KFAC", "LARS", "RMSpropToSGD"),
        "tfdist.optimizers",
    ),
    "LossScaleOptimizer": "tfdist.mixed_precision",
    "PipelineModel": "tfdist.pipeline",
}
_REGISTRIES = ("keras.src.saving.object_registration", "tf_keras.src.saving.object_registration")
_actions: dict[str, Callable[[types.ModuleType], None]] = {}  # process-wide, as imports are


def register_lazily() -> None:
    """Puts the placeholders into the registry of each Keras, now or when it is imported."""
    for name in _REGISTRIES:
        after_import(name, _add_placeholders)


def after_import(name: str, action: Callable[[types.ModuleType], None]) -> None:
    """Calls `action` with a module, now or when it is imported.

    It replaces an earlier action for that module.
    """
    if not _actions:
        sys.meta_path.insert(0, _Finder())
    _actions[name] = action
    if sys.modules.get(name) is not None:
        action(sys.modules[name])


class _Placeholder:
    """Stands for the class of its own name, and imports it when Keras creates an instance."""

    @classmethod
    def from_config(cls, config: dict[str, object]) -> object:
        module = importlib.import_module(SERIALIZABLE[cls.__name__])
        return getattr(module, cls.__name__).from_config(config)


def _add_placeholders(registry: types.ModuleType) -> None:
    for name in SERIALIZABLE:
        registry.get_custom_objects().setdefault(f"tfdist>{name}", type(name, (_Placeholder,), {}))


class _Finder(importlib.abc.MetaPathFinder):
    """A finder that wraps a module's loader, since Python has no hook for after an import."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: types.ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        if fullname not in _actions:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        for finder in later:
            if not hasattr(finder, "find_spec"):
                continue
            spec = finder.find_spec(fullname, path, target)
            if spec is not None:
                if spec.loader is not None:
                    spec.loader = _Loader(spec, spec.loader)
                return spec
        return None


class _Loader(importlib.abc.Loader):
    def __init__(self, spec: importlib.machinery.ModuleSpec, loader: importlib.abc.Loader) -> None:
        self._spec = spec
        self._loader = loader

    def exec_module(self, module: types.ModuleType) -> None:
        # Tracebacks and `inspect` ask the loader for the source.
        module.__loader__ = self._spec.loader = self._loader
        self._loader.exec_module(module)
        _actions[self._spec.name](module)
