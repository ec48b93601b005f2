"""Lets Keras load a saved model that uses tfdist's classes after a bare `import tfdist`.

`import tfdist` loads neither TensorFlow nor Keras.

Keras finds a class only in its registry of custom objects, and ours register when their module is
imported. So the registry gets a placeholder for each class, at once if Keras is imported already
and otherwise as soon as it is. The real class replaces its placeholder.
"""

import contextlib
import functools
import importlib
import sys
import types
from collections.abc import Callable

import wrapt

from tfdist._compat.versions import is_before

SERIALIZABLE = {
    **dict.fromkeys(
        ("Blend", "DGC", "GlobalClip", "GradientAccumulation", "KFAC", "LARS", "RMSpropToSGD"),
        "tfdist.optimizers",
    ),
    "LossScaleOptimizer": "tfdist.mixed_precision",
    "PipelineModel": "tfdist.pipeline",
    "SyncBatchNormalization": "tfdist.horovod.batch_norm",
}
_REGISTRIES = ("keras.src.saving.object_registration", "tf_keras.src.saving.object_registration")


def register_lazily() -> None:
    """Puts the placeholders into the registry of each Keras, now or when it is imported."""
    for name in _REGISTRIES:
        after_import(name, _add_placeholders)


def after_import(name: str, action: Callable[[types.ModuleType], None]) -> None:
    """Calls `action` with a module, now or when it is first imported."""
    module = sys.modules.get(name)
    if module is not None:
        action(module)
        return
    # Before 1.15, wrapt's loader stays in place while a package runs, and cannot read its files.
    if is_before(vars(wrapt)["__version__"], "1.15"):
        loader = importlib.import_module("wrapt.importer")._ImportHookChainedLoader
        loader.__getattr__ = lambda self, name: getattr(self.loader, name)
    # wrapt 1.14, which TensorFlow 2.15 requires, raises for a module that it has seen and that was
    # since removed from `sys.modules`.
    with contextlib.suppress(KeyError):
        wrapt.register_post_import_hook(functools.partial(_on_import, action), name)


def _on_import(action: Callable[[types.ModuleType], None], module: types.ModuleType) -> None:
    # wrapt 1.14 leaves its own loader in the module, where `pkg_resources` goes by its type.
    spec = module.__spec__
    if spec is not None and type(spec.loader).__module__ == "wrapt.importer":
        module.__loader__ = spec.loader = vars(spec.loader)["loader"]
    action(module)


class _Placeholder:
    """Stands for the class of its own name, and imports it when Keras creates an instance."""

    @classmethod
    def from_config(cls, config: dict[str, object]) -> object:
        module = importlib.import_module(SERIALIZABLE[cls.__name__])
        return getattr(module, cls.__name__).from_config(config)


def _add_placeholders(registry: types.ModuleType) -> None:
    for name in SERIALIZABLE:
        registry.get_custom_objects().setdefault(f"tfdist>{name}", type(name, (_Placeholder,), {}))
