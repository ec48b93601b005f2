"""Makes KerasHub's saving methods safe to call on all ranks."""

import contextvars
import functools
import importlib
import json
import operator
import os
import pathlib
import tempfile
from collections.abc import Callable

from tfdist._compat.keras_version import keras
from tfdist._compat.patches import Patch, patch
from tfdist._compat.variables import unwrap
from tfdist.integration.saving import is_local, write_and_move
from tfdist.integration.write_once import write_once
from tfdist.state.storage import sync

_CLASSES = (
    "models.Backbone",
    "models.Task",
    "models.CausalLM",
    "models.Preprocessor",
    "models.CausalLMPreprocessor",
    "layers.AudioConverter",
    "layers.ImageConverter",
    "layers.VideoConverter",
    "tokenizers.Tokenizer",
)
_Write = Callable[[str], object]
# A task saves its backbone and its preprocessor by their own methods, into its temporary folder.
_is_saving = contextvars.ContextVar("tfdist_saving_preset", default=False)


@patch(
    "KerasHub writes in place: one rank would truncate a file that another already loads, or "
    "fail on HDF5's file lock.",
    targets={
        "keras_hub.models.Backbone": [
            "save_to_preset",
            "export_to_transformers",
            "save_lora_weights",
        ],
        "keras_hub.models.Task": ["save_to_preset", "export_to_transformers"],
        "keras_hub.models.Preprocessor": ["save_to_preset", "export_to_transformers"],
        "keras_hub.tokenizers.Tokenizer": ["save_to_preset", "export_to_transformers"],
        "keras_hub.layers.AudioConverter": ["save_to_preset"],
        "keras_hub.layers.ImageConverter": ["save_to_preset"],
        "keras_hub.layers.VideoConverter": ["save_to_preset"],
    },
)
def patch_keras_hub(patch: Patch) -> None:
    """Replaces each file of a preset, an export or LoRA weights atomically."""
    keras_hub = importlib.import_module("keras_hub")
    for path in _CLASSES:
        try:
            owner = operator.attrgetter(path)(keras_hub)
        except AttributeError:  # another version of KerasHub
            continue
        for name, keyword in (
            ("save_to_preset", "preset_dir"),
            ("export_to_transformers", "path"),
            ("save_lora_weights", "filepath"),
        ):
            if name in vars(owner):
                patch.set(owner, name, _atomic(getattr(owner, name), keyword))


def _atomic(method: Callable[..., object], keyword: str) -> Callable[..., object]:
    @functools.wraps(method)
    def save_atomically(self: object, *args: object, **kwargs: object) -> object:
        target = args[0] if args else kwargs.get(keyword)
        if not is_local(target):
            return method(self, *args, **kwargs)
        if not args:
            del kwargs[keyword]
        path = str(target)

        def write(temporary: str) -> object:
            return method(self, temporary, *args[1:], **kwargs)

        if keyword == "filepath":
            write_and_move(path, write)
            return None
        if isinstance(self, keras.Model) and not _is_saving.get():
            config = json.dumps(keras.saving.serialize_keras_object(self), default=str)
            call = f"{method.__name__} {args[1:]} {kwargs} {config}"
            weights = [unwrap(weight) for weight in self.weights]
            write_once(
                self.distribute_strategy, weights, path, call, lambda: _write_folder(path, write)
            )
        else:
            _write_folder(path, write)
        return None

    return save_atomically


def _write_folder(folder: str, write: _Write) -> list[pathlib.Path]:
    """Calls `write` with a temporary folder, moves its files into `folder`, and returns them."""
    os.makedirs(folder, exist_ok=True)
    files = []
    # Write inside the folder, since it may be a mount point.
    with tempfile.TemporaryDirectory(prefix=".saving.", dir=folder) as temporary:
        token = _is_saving.set(True)
        try:
            write(temporary)
        finally:
            _is_saving.reset(token)
        for source in sorted(pathlib.Path(temporary).rglob("*")):
            target = folder / source.relative_to(temporary)
            if source.is_dir():
                target.mkdir(exist_ok=True)
            else:
                sync(str(source))
                files.append(source.replace(target))
    sync(folder)
    return files
