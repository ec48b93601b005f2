"""Makes KerasHub's saving methods safe to call on all ranks."""

import functools
import importlib
import operator
import os
import pathlib
import tempfile
from collections.abc import Callable

from tfdist._compat.patches import Patch, patch
from tfdist.integration.saving import is_local, write_and_move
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
        for name, keyword, save in (
            ("save_to_preset", "preset_dir", _write_folder),
            ("export_to_transformers", "path", _write_folder),
            ("save_lora_weights", "filepath", write_and_move),
        ):
            if name in vars(owner):
                patch.set(owner, name, _atomic(getattr(owner, name), keyword, save))


def _atomic(
    method: Callable[..., object], keyword: str, save: Callable[[str, _Write], object]
) -> Callable[..., object]:
    @functools.wraps(method)
    def save_atomically(self: object, *args: object, **kwargs: object) -> object:
        target = args[0] if args else kwargs.get(keyword)
        if not is_local(target):
            return method(self, *args, **kwargs)
        if not args:
            del kwargs[keyword]
        return save(str(target), lambda path: method(self, path, *args[1:], **kwargs))

    return save_atomically


def _write_folder(folder: str, write: _Write) -> object:
    os.makedirs(folder, exist_ok=True)
    # Write inside the folder, since it may be a mount point.
    with tempfile.TemporaryDirectory(prefix=".saving.", dir=folder) as temporary:
        result = write(temporary)
        for source in sorted(pathlib.Path(temporary).rglob("*")):
            target = folder / source.relative_to(temporary)
            if source.is_dir():
                target.mkdir(exist_ok=True)
            else:
                sync(str(source))
                source.replace(target)
    sync(folder)
    return result
