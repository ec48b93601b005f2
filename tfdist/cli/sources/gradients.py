"""Loads a model by name or path, and lists its gradients."""

from __future__ import annotations

import difflib
import inspect
import math
import pathlib
from collections.abc import Sequence
from typing import TYPE_CHECKING

from tfdist.cli.text import read_text
from tfdist.errors import InvalidArgumentError
from tfdist.limits import check_limit, excerpt, parse_json

if TYPE_CHECKING:
    from tfdist._compat.keras_version import keras

MAX_BYTES = 2**22
MAX_GRADIENTS = 100_000
_FILES = (".json", ".keras", ".h5")
_KINDS = (
    "The model must be a name from keras.applications, a .keras file, or a .json file with sizes "
    "in bytes."
)


def check_model(model: str) -> None:
    """Rejects a missing file, wrong sizes or an unknown suffix early, before anything slow."""
    path = pathlib.Path(model)
    if path.suffix in _FILES and not path.exists():
        raise InvalidArgumentError("There is no such file.", model=model)
    if path.suffix == ".json":
        gradient_shapes(model)
    if path.suffix and path.suffix not in _FILES:
        raise InvalidArgumentError(_KINDS, model=model)


def gradient_shapes(model: str) -> list[tuple[int, ...]]:
    """Lists the gradients' shapes in layer order; a `.json` file gives vectors of its sizes."""
    if not model.endswith(".json"):
        return [tuple(variable.shape) for variable in load_model(model).trainable_variables]
    try:
        sizes = parse_json(read_text(pathlib.Path(model), MAX_BYTES), model, MAX_BYTES)
        if not sizes or not isinstance(sizes, list):
            raise InvalidArgumentError("it is not a list" if sizes else "it is empty")
        check_limit(model, len(sizes), MAX_GRADIENTS, "sizes")
        for number, size in enumerate(sizes, 1):
            if isinstance(size, bool) or not 0 <= float(size) < 2**63:
                raise InvalidArgumentError(f"size {number} is {excerpt(str(size))}")
        return [(int(size) // 4,) for size in sizes]
    except (OverflowError, TypeError, ValueError) as error:
        cause = (
            error.description if isinstance(error, InvalidArgumentError) else excerpt(str(error))
        )
        raise InvalidArgumentError(
            f"A .json file must list the gradients' sizes in bytes ({cause.rstrip('.')}).",
            model=model,
        ) from error


def gradient_bytes(shapes: Sequence[Sequence[int]]) -> list[int]:
    """Returns the sizes of gradients, in float32."""
    return [4 * math.prod(shape) for shape in shapes]


def load_model(model: str) -> keras.Model:
    """Loads a model file, or builds a model of `keras.applications` by its name in any case."""
    from tfdist._compat.keras_version import keras  # it starts TensorFlow

    if model.endswith(".json"):
        raise InvalidArgumentError("A list of sizes has no layers to run.", model=model)
    if pathlib.Path(model).suffix:
        try:
            return keras.models.load_model(model, compile=False)
        except (OSError, TypeError, ValueError) as error:
            raise InvalidArgumentError(
                f"Keras cannot load this model: {str(error).splitlines()[0]}", model=model
            ) from error
    models = {
        name.lower(): name
        for name in dir(keras.applications)
        if inspect.isfunction(getattr(keras.applications, name))
    }
    if model.lower() not in models:
        near = [models[name] for name in difflib.get_close_matches(model.lower(), models)]
        message = _KINDS
        if near:
            message += f" Did you mean {', '.join(near)}?"
        raise InvalidArgumentError(message, model=model)
    return getattr(keras.applications, models[model.lower()])(weights=None)
