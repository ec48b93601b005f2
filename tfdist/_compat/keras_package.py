"""Chooses which of `keras` and `tf_keras` tfdist patches and subclasses in this process.

`TF_USE_LEGACY_KERAS=1` does not say which one a program trains with: libraries set it in programs
that use Keras 3. So where both are possible, the choice waits for the first of these:

```
a layer, optimizer, metric or loss of `keras` is created    keras
a model or optimizer of `tf_keras` is created               tf_keras
tfdist needs Keras, as to define its optimizers             tf_keras if the program has used only
                                                            that so far, else keras
```

A layer of `tf_keras` is not enough, since a Keras 3 program may preprocess its data with
`tf.keras.layers`.
"""

import functools
import importlib
import inspect
import os
import sys
from collections.abc import Callable
from types import ModuleType

from tfdist._compat.patches import Patch
from tfdist.arguments import check_known

PACKAGES = ("keras", "tf_keras")
OVERRIDE = "TFDIST_KERAS"


class KerasChoice:
    """Which Keras package this process uses.

    Attributes:
        chosen: The package, or None while both are possible.
    """

    def __init__(self) -> None:
        self.chosen: ModuleType | None = None
        self._waiting: list[Callable[[], None]] = []
        self._hooks = Patch(
            self._watch, "Only the objects that a program creates show which Keras it trains with."
        )
        # Read before Keras 3 is imported here. With the legacy variable set, TensorFlow does not
        # import it.
        uses_tf_keras = "tensorflow.keras" in sys.modules or "tf_keras.api._v2.keras" in sys.modules
        self._default = "tf_keras" if uses_tf_keras and "keras" not in sys.modules else "keras"
        candidates = _candidates()
        if len(candidates) == 1:
            self._choose(candidates[0])
        else:
            # The program's next line may create a layer, so install the hooks at import. Choosing a
            # package removes them.
            self._hooks()

    def resolve(self) -> ModuleType:
        """Returns the chosen package; if none is chosen yet, chooses one now."""
        if self.chosen is not None:
            return self.chosen
        return self._choose(self.peek())

    def peek(self) -> ModuleType:
        """Returns what `resolve` would return now, without choosing."""
        return self.chosen or sys.modules[self._default]

    def when_chosen(self, action: Callable[[], None]) -> None:
        """Calls `action` as soon as the package is chosen, which may be now."""
        if self.chosen is None:
            self._waiting.append(action)
        else:
            action()

    def _choose(self, package: ModuleType) -> ModuleType:
        self.chosen = package
        self._hooks.undo()
        while self._waiting:
            action = self._waiting.pop(0)
            action()
        return package

    def _watch(self, _: Patch) -> None:
        keras = sys.modules["keras"]
        tf_keras = sys.modules["tf_keras"]
        for cls in (
            keras.layers.Layer,
            keras.optimizers.Optimizer,
            keras.metrics.Metric,
            keras.losses.Loss,
        ):
            self._before_init(cls, lambda: self._choose(keras))
        for cls in (
            tf_keras.Model,
            tf_keras.optimizers.Optimizer,
            tf_keras.optimizers.legacy.Optimizer,
        ):
            self._before_init(cls, lambda: self._choose(tf_keras))
        self._before_init(tf_keras.layers.Layer, lambda: setattr(self, "_default", "tf_keras"))

    def _before_init(self, cls: type[object], action: Callable[[], object]) -> None:
        """Calls `action` before each constructor call of `cls`, until the package is chosen."""
        original = cls.__init__

        @functools.wraps(original)
        def init(instance: object, /, *args: object, **kwargs: object) -> None:
            action()
            # A choice removes this hook, and may patch the constructor.
            constructor = original if self.chosen is None else cls.__init__
            constructor(instance, *args, **kwargs)

        # Keras derives a layer's default config from the signature, and does not follow
        # `__wrapped__`.
        init.__signature__ = inspect.signature(original)  # type: ignore[attr-defined]
        self._hooks.set(cls, "__init__", init)


def _candidates() -> list[ModuleType]:
    """Imports and returns the packages that the program may train with, in `PACKAGES` order."""
    name = os.environ.get(OVERRIDE)
    if name:
        check_known(OVERRIDE, name, PACKAGES)
        return [importlib.import_module(name)]
    # These are the values that TensorFlow accepts.
    is_legacy = os.environ.get("TF_USE_LEGACY_KERAS") in ("true", "True", "1")
    tf_keras = _try_import("tf_keras") if is_legacy else sys.modules.get("tf_keras")
    if tf_keras is None:
        return [importlib.import_module("keras")]
    keras = _try_import("keras")
    if keras is None or (is_legacy and keras.backend.backend() != "tensorflow"):
        return [tf_keras]
    return [keras, tf_keras] if keras.backend.backend() == "tensorflow" else [keras]


def _try_import(name: str) -> ModuleType | None:
    """Imports a package, or returns None if it is missing or does not fit this TensorFlow.

    A failure is not an error, since the program may never use the package.
    """
    try:
        return importlib.import_module(name)
    except (ImportError, AttributeError):
        return None
