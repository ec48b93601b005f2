"""How Keras writes files."""

import functools
import os
import tempfile
from collections.abc import Callable
from typing import Any

from tfdist._compat.keras_version import KERAS_3, keras_module
from tfdist.comm.process_group import is_ours
from tfdist.step.runner import runner_of

_WRITERS = {"saving.saving_lib": ["save_model", "save_weights_only"]}
_KERAS_3_WRITERS = {"legacy.saving.legacy_h5_format": ["save_model_to_hdf5"]}
_KERAS_2_WRITERS = {"saving.legacy.hdf5_format": ["save_model_to_hdf5"], "saving.legacy.save": ["save_weights"]}


def save_atomically() -> None:
    """Makes Keras write the files of our strategy's models in a temporary folder, and move them when they are whole.

    All ranks may then save to one path at once, and a rank that dies while it saves leaves the file before readable. Keras offers
    no hook for this, so the functions that write are wrapped; they do as before for every other model.
    """
    for name, functions in (_WRITERS | (_KERAS_3_WRITERS if KERAS_3 else _KERAS_2_WRITERS)).items():
        module = keras_module(f"src.{name}")
        for function in functions:
            setattr(module, function, _atomic(getattr(module, function)))


def download_whole() -> None:
    """Makes `keras.utils.get_file` give no other rank a part of a file: each appears when it is whole, also out of an archive."""
    module: Any = keras_module(f"src.utils.{'file_utils' if KERAS_3 else 'data_utils'}")
    name = "extract_archive" if KERAS_3 else "_extract_archive"
    retrieve, extract = module.urlretrieve, getattr(module, name)

    @functools.wraps(retrieve)
    def urlretrieve(url: str, filename: Any, *args: Any, **kwargs: Any) -> Any:
        return write_and_move(str(filename), lambda path: retrieve(url, path, *args, **kwargs))

    @functools.wraps(extract)
    def extract_archive(file_path: Any, path: Any = ".", archive_format: Any = "auto") -> Any:
        folder = os.path.abspath(path)
        os.makedirs(folder, exist_ok=True)
        # Keras 2 gives the folder in which downloads are; Keras 3 one for this archive.
        with tempfile.TemporaryDirectory(prefix=".unpacked.", dir=os.path.dirname(folder) if KERAS_3 else folder) as temporary:
            is_done = extract(file_path, temporary, archive_format)
            _move_into(temporary, folder)
        return is_done

    module.urlretrieve = urlretrieve
    setattr(module, name, extract_archive)


def _move_into(source: str, target: str) -> None:
    """Moves what is in a folder: whole folders, and into those that are there, one file after the other."""
    for name in os.listdir(source):
        here, there = os.path.join(source, name), os.path.join(target, name)
        try:
            os.replace(here, there)
        except OSError:  # a folder with something in it
            if not os.path.isdir(there):
                raise
            _move_into(here, there)


def _atomic(write: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(write)
    def write_and_rename(model: Any, filepath: Any, *args: Any, **kwargs: Any) -> Any:
        if not is_ours(getattr(model, "distribute_strategy", None)):
            return write(model, filepath, *args, **kwargs)
        with gathered_optimizer_state(model):
            asks_before = False in (kwargs.get("overwrite"), *args[:1])
            if asks_before or not is_local(filepath) or os.path.isdir(filepath):
                return write(model, filepath, *args, **kwargs)
            return write_and_move(str(filepath), lambda path: write(model, path, *args, **kwargs))

    return write_and_rename


def gathered_optimizer_state(model: Any) -> Any:
    """A context in which a model can be saved whose optimizer's slots are dealt out over ranks, all of which must enter it."""
    return runner_of(model.distribute_strategy).updater.gathered(getattr(model, "optimizer", None))


def is_local(path: Any) -> bool:
    """Whether a path is one of this machine's file system."""
    return isinstance(path, str | os.PathLike) and "://" not in str(path)


def write_and_move(path: str, write: Callable[[str], Any]) -> Any:
    """Lets files be written in a temporary folder, and moves them when whole: to `path`, and to names that begin like it."""
    folder, base = os.path.split(path)
    os.makedirs(folder or os.curdir, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=f".{base}.", dir=folder or os.curdir) as temporary:
        result = write(os.path.join(temporary, base))
        # The one that names the others comes last.
        for name in sorted(os.listdir(temporary), key=lambda name: name in (base, f"{base}.index")):
            os.replace(os.path.join(temporary, name), os.path.join(folder, name))
    return result
