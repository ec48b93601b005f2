"""Pickles Keras models together with the user's classes and functions in them.

Keras's own pickling can load only registered ones, and those of a notebook seldom are.
"""

import collections
import contextlib
import importlib
import inspect
import io
import marshal
import pathlib
import re
import shutil
import sys
import tempfile
import zipfile
from collections.abc import Callable, Iterable, Iterator
from types import ModuleType
from typing import Protocol

import cloudpickle

from tfdist.errors import CheckpointError

KERAS_PACKAGES = ("keras", "tf_keras")
_KERAS_CLASSES = {"Constraint", "Initializer", "Layer", "Loss", "Metric", "Regularizer"}
_KERAS_CLASSES |= {"BaseOptimizer", "_BaseOptimizer", "LearningRateSchedule"}


class _Layer(Protocol):
    activation: object


class _Model(Protocol):
    def _flatten_layers(self) -> Iterable[_Layer]: ...

    def save(self, filepath: str) -> None: ...

    def save_weights(self, filepath: str) -> None: ...


class _Pickler(cloudpickle.Pickler):
    has_model = False

    def reducer_override(self, value: object) -> object:
        if inspect.iscode(value):
            # cloudpickle may drop the file name, by which AutoGraph finds the source.
            return marshal.loads, (marshal.dumps(value),)
        for package in KERAS_PACKAGES:
            keras = sys.modules.get(package)
            if keras is not None and isinstance(value, keras.Model):
                self.has_model = True
                archive, custom_objects = _archive(value, keras)
                layers = _with_shadowed_activation(value, custom_objects, keras)
                activations = [layer.activation for layer in layers]
                return _load, (package, archive, custom_objects, activations)
        return super().reducer_override(value)


def dumps(value: object) -> bytes:
    """Pickles as `cloudpickle.dumps` does, and any Keras model in the value as a `.keras` file."""
    return dumps_noting_models(value)[0]


def dumps_noting_models(value: object) -> tuple[bytes, bool]:
    """Returns the result of `dumps`, and whether the value holds a Keras model."""
    stream = io.BytesIO()
    pickler = _Pickler(stream)
    pickler.dump(value)
    return stream.getvalue(), pickler.has_model


@contextlib.contextmanager
def keeping_classes() -> Iterator[None]:
    """Restores the classes of `__main__` after results have been unpickled.

    When cloudpickle loads an instance of such a class, it replaces the methods of the class. The
    new methods would see only a copy of the notebook's variables.
    """
    classes = filter(inspect.isclass, list(vars(sys.modules["__main__"]).values()))
    saved = [(cls, dict(vars(cls))) for cls in classes if cls.__module__ == "__main__"]
    try:
        yield
    finally:
        for cls, members in saved:
            for name, member in members.items():
                if vars(cls).get(name) is not member:
                    setattr(cls, name, member)


def _custom_objects(value: object, seen: set[int]) -> Iterator[Callable[..., object]]:
    """Yields the classes and functions of a model's parts that Keras does not define."""
    if id(value) in seen:
        return
    seen.add(id(value))
    parts: list[object] = []
    definition: Callable[..., object] | None = None
    if inspect.isfunction(value):
        # Keras wraps the methods of each layer, and those wrappers are no part of its config.
        if not inspect.ismethod(inspect.unwrap(value)):
            definition = value
    elif isinstance(value, dict):
        parts = list(value.values())
    elif isinstance(value, list | tuple):
        parts = list(value)
    elif any(cls.__name__ in _KERAS_CLASSES for cls in type(value).__mro__):
        definition = type(value)
        parts = list(vars(value).values())

    if definition is not None:
        package = str(definition.__module__).partition(".")[0]
        if package not in (*KERAS_PACKAGES, "tensorflow", "tfdist"):
            yield definition
    for part in parts:
        yield from _custom_objects(part, seen)


def _by_name(
    definitions: Iterable[Callable[..., object]], config: str, keras: ModuleType
) -> dict[str, object]:
    """Returns classes and functions by name, leaving out lambdas and names that several share.

    Keras must find the omitted definitions itself. Raises `CheckpointError` if the model's `config`
    uses a shared name, and Keras could not tell which definition it means.
    """
    namesakes: dict[str, set[Callable[..., object]]] = {}
    for definition in definitions:
        namesakes.setdefault(definition.__name__, set()).add(definition)
    # Keras stores the code of a lambda, and only the name of any other function.
    namesakes.pop("<lambda>", None)
    named: dict[str, object] = {}
    for name, (definition, *others) in namesakes.items():
        if not others:
            named[name] = definition
        elif _is_ambiguous([definition, *others], config, keras):
            raise CheckpointError("Different functions or classes have one name.", name=name)
    return named


def _is_ambiguous(namesakes: list[Callable[..., object]], config: str, keras: ModuleType) -> bool:
    """Returns whether a model's config has one name for several definitions."""
    stored = collections.Counter(map(keras.utils.get_registered_name, namesakes))
    for name, count in stored.items():
        # Keras imports a class that is not registered from its module.
        modules = {definition.__module__ for definition in namesakes}
        is_imported = inspect.isclass(namesakes[0]) and ">" not in name and len(modules) == count
        pattern = f'"(activation|config|registered_name)": "{re.escape(name)}"'
        if count > 1 and not is_imported and re.search(pattern, config):
            return True
    return False


def _archive(model: _Model, keras: ModuleType) -> tuple[bytes, dict[str, object]]:
    """Returns a model's `.keras` file, and the custom objects that loading it needs."""
    folder = pathlib.Path(tempfile.mkdtemp(prefix="tfdist-model-"))
    path = folder / "model.keras"
    try:
        model.save(str(path))
        with zipfile.ZipFile(path) as files:
            config = files.read("config.json").decode()
        custom_objects = _by_name(_custom_objects(model, set()), config, keras)
    except Exception as error:
        weights = str(folder / "model.weights.h5")
        model.save_weights(weights)
        raise CheckpointError(
            f"Keras cannot save this model ({error}). Return `model.get_weights()` instead. "
            "Its weights are kept in a file.",
            weights=weights,
        ) from error
    archive = path.read_bytes()
    shutil.rmtree(folder)
    return archive, custom_objects


def _with_shadowed_activation(
    model: _Model, custom_objects: dict[str, object], keras: ModuleType
) -> list[_Layer]:
    """Returns the layers whose activation has a name that both Keras and the user define.

    Older versions of Keras save only that name, and load the same function for both.
    """
    names = {name for name in custom_objects if hasattr(keras.activations, name)}
    return [
        layer
        for layer in model._flatten_layers()
        if getattr(vars(layer).get("activation"), "__name__", None) in names
    ]


def _load(
    package: str, archive: bytes, custom_objects: dict[str, object], activations: list[object]
) -> object:
    folder = pathlib.Path(tempfile.mkdtemp(prefix="tfdist-model-"))
    path = folder / "model.keras"
    path.write_bytes(archive)
    keras = importlib.import_module(package)
    try:
        # A `Lambda` needs the unsafe mode. The archive is this program's own, and was pickled.
        model = keras.models.load_model(str(path), custom_objects, safe_mode=False)
        layers = _with_shadowed_activation(model, custom_objects, keras)
        for layer, activation in zip(layers, activations, strict=True):
            layer.activation = activation
    except Exception as error:
        raise CheckpointError(
            "Keras cannot recreate this model from its config. Build it yourself, and call "
            "`load_weights` with the file, which is kept.",
            file=str(path),
        ) from error
    shutil.rmtree(folder)
    return model
