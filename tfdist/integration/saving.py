"""Atomic writes of models, checkpoints and downloads: to a temporary folder, then renamed."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import inspect
import logging
import os
import pathlib
import tempfile
from collections.abc import Callable

import tensorflow as tf
from tensorflow.python.checkpoint import checkpoint, checkpoint_management
from tensorflow.python.saved_model import save as saved_model

from tfdist._compat.keras_version import keras, keras_module
from tfdist._compat.locations import downloader, model_writers
from tfdist._compat.patches import Patch, patch
from tfdist._compat.variables import all_variables, is_variable, unwrap
from tfdist.comm.backends.control_plane import ControlPlane
from tfdist.comm.process_group import is_ours
from tfdist.errors import UnsupportedError
from tfdist.integration.write_once import write_in_turn, write_once
from tfdist.state.storage import sync
from tfdist.step.runner import runner_of

_log = logging.getLogger(__name__)
_PRIVATE_SCHEMES = ("ram://", "file://")  # of one process or host
# The job's control plane is process-wide, since a `tf.train.Checkpoint` knows no strategy.
_controls: list[ControlPlane] = []
# One writer may call another, as Keras 2's `save` does for a SavedModel.
_is_writing = contextvars.ContextVar("tfdist_is_writing", default=False)


@patch(
    "Keras writes in place: ranks that save to one path would collide, and a crash would destroy "
    "the previous file.",
    targets={
        "keras.src.saving.saving_lib": ["save_model", "save_weights_only"],
        "keras.src.legacy.saving.legacy_h5_format": ["save_model_to_hdf5"],
        "keras.src.saving.legacy.hdf5_format": ["save_model_to_hdf5"],
        "keras.src.saving.legacy.save": ["save_weights"],
        "keras.src.saving.legacy.saved_model.save": ["save"],
        "keras.src.utils.io_utils": ["ask_to_proceed_with_overwrite"],
        "keras.Model": ["export"],
        "tensorflow.python.saved_model.save": ["save_and_return_nodes"],
    },
)
def patch_model_saving(patch: Patch) -> None:
    """Saves and exports the models of our strategy atomically, and once for each disk."""
    for module, name in model_writers():
        patch.set(module, name, _atomic(getattr(module, name)))
    write_saved_model = _atomic_saved_model(saved_model.save_and_return_nodes)
    patch.set(saved_model, "save_and_return_nodes", write_saved_model)
    export = keras.Model.export
    export_file = _atomic(export)

    @functools.wraps(export)
    def export_in_any_format(model: keras.Model, *args: object, **kwargs: object) -> object:
        kind = inspect.signature(export).bind(model, *args, **kwargs).arguments.get("format")
        # A SavedModel goes through `tf.saved_model.save`, so that Keras prints its final path.
        return (export if kind in (None, "tf_saved_model") else export_file)(model, *args, **kwargs)

    patch.set(keras.Model, "export", export_in_any_format)
    prompts = keras_module("src.utils.io_utils")
    ask = prompts.ask_to_proceed_with_overwrite

    @functools.wraps(ask)
    def ask_on_chief(filepath: object) -> object:
        _check_can_ask(filepath)
        return ask(filepath)

    patch.set(prompts, "ask_to_proceed_with_overwrite", ask_on_chief)


def _check_can_ask(path: object) -> None:
    """Raises on a rank that cannot ask whether to overwrite a file."""
    for control in _controls:
        if control.rank:
            raise UnsupportedError(
                "With `overwrite=False`, Keras asks before it replaces this file, which another "
                "rank may just have written. Only rank 0 can ask: save under "
                "`if strategy.is_chief`, or omit `overwrite`.",
                path=str(path),
                rank=control.rank,
            )


@patch(
    "`keras.utils.get_file` downloads and extracts in place, so another rank could read a "
    "partial file.",
    targets={
        "keras.src.utils.file_utils": ["urlretrieve", "extract_archive"],
        "keras.src.utils.data_utils": ["urlretrieve", "_extract_archive"],
    },
)
def patch_downloads(patch: Patch) -> None:
    """Downloads and extracts atomically."""
    module, name, has_folder_per_archive = downloader()
    retrieve = module.urlretrieve
    extract = getattr(module, name)

    @functools.wraps(retrieve)
    def urlretrieve(url: str, filename: str, *args: object, **kwargs: object) -> None:
        write_and_move(str(filename), lambda path: retrieve(url, path, *args, **kwargs))

    @functools.wraps(extract)
    def extract_archive(file_path: str, path: str = ".", archive_format: str = "auto") -> bool:
        folder = os.path.abspath(path)
        os.makedirs(folder, exist_ok=True)
        parent = os.path.dirname(folder) if has_folder_per_archive else folder
        with tempfile.TemporaryDirectory(prefix=".unpacked.", dir=parent) as temporary:
            is_done = extract(file_path, temporary, archive_format)
            for entry in os.listdir(temporary):
                _move(os.path.join(temporary, entry), os.path.join(folder, entry))
        return is_done

    patch.set(module, "urlretrieve", urlretrieve)
    patch.set(module, name, extract_archive)


def coordinate_checkpoint_saving(control: ControlPlane) -> None:
    """Makes `tf.train.Checkpoint` safe to call on all ranks of a job."""
    _controls[:] = [control]
    patch_checkpoint_saving()


@patch(
    "`tf.train.Checkpoint` writes on all ranks; in a shared directory, each would move the "
    "others' unfinished files.",
    targets={
        "tensorflow.python.checkpoint.checkpoint.TrackableSaver": ["save"],
        "tensorflow.python.checkpoint.checkpoint_management": [
            "update_checkpoint_state_internal",
            "_delete_file_if_exists",
        ],
    },
)
def patch_checkpoint_saving(patch: Patch) -> None:
    """Saves checkpoints atomically, including those of `CheckpointManager`.

    Only rank 0 writes to a URL.
    """
    save = checkpoint.TrackableSaver.save

    def save_atomically(
        self: checkpoint.TrackableSaver, file_prefix: object, *args: object, **kwargs: object
    ) -> tf.Tensor:
        if _is_left_to_chief(file_prefix):
            _warn_of_skipping()
            return tf.constant(str(file_prefix))
        if not is_local(file_prefix) or not tf.executing_eagerly():
            return save(self, file_prefix, *args, **kwargs)
        write_and_move(str(file_prefix), lambda path: save(self, path, *args, **kwargs))
        return tf.constant(str(file_prefix))

    patch.set(checkpoint.TrackableSaver, "save", save_atomically)
    # Another rank would name a checkpoint as the latest, and delete the previous one, before rank 0
    # has written it.
    for name in ("update_checkpoint_state_internal", "_delete_file_if_exists"):
        patch.set(checkpoint_management, name, _on_chief(getattr(checkpoint_management, name)))


def _on_chief(change: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(change)
    def change_on_chief(*args: object, **kwargs: object) -> None:
        if not _is_left_to_chief(args[0] if args else kwargs.get("save_dir")):
            change(*args, **kwargs)

    return change_on_chief


def _is_left_to_chief(path: object) -> bool:
    # The checkpoint within a model's files is written by the rank that writes those.
    return is_remote(path) and not _is_writing.get() and any(control.rank for control in _controls)


@functools.cache
def _warn_of_skipping() -> None:
    _log.warning(
        "Only rank 0 writes TensorFlow checkpoints to a URL; this rank skips them. Save under "
        "`if strategy.is_chief`."
    )


def _move(source: str, target: str) -> None:
    """Moves a file or folder; merges the entries if the target folder already exists."""
    try:
        if not (os.path.isdir(source) and os.path.islink(target)):
            os.replace(source, target)
            return
    except OSError:  # a non-empty folder
        if not (os.path.isdir(source) and os.path.isdir(target)):
            raise
    for name in os.listdir(source):
        _move(os.path.join(source, name), os.path.join(target, name))


def _atomic(write: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(write)
    def write_and_rename(
        model: keras.Model, filepath: str, *args: object, **kwargs: object
    ) -> object:
        if not is_ours(getattr(model, "distribute_strategy", None)):
            return write(model, filepath, *args, **kwargs)
        with gathered_optimizer_state(model):
            filepath = _without_file_scheme(filepath)
            if is_remote(filepath):
                _write_to_url(
                    model.distribute_strategy,
                    str(filepath),
                    lambda: write(model, filepath, *args, **kwargs),
                )
                return None
            if not is_local(filepath):
                return write(model, filepath, *args, **kwargs)
            path = str(filepath)
            may_prompt = False in (kwargs.get("overwrite"), *args[:1])
            if may_prompt and any(map(os.path.exists, (path, f"{path}.index"))):
                _check_can_ask(path)
                return write(model, filepath, *args, **kwargs)
            # Other arguments, such as signatures, are objects whose text differs between ranks.
            call = [one for one in (*args, *kwargs.values()) if isinstance(one, str | int | float)]
            write_once(
                model.distribute_strategy,
                all_variables(model),
                path,
                f"{write.__name__} {call}",
                lambda: write_and_move(
                    path, lambda temporary: write(model, temporary, *args, **kwargs)
                ),
            )
            return None

    return write_and_rename


def _atomic_saved_model(save: Callable[..., object]) -> Callable[..., object]:
    @functools.wraps(save)
    def save_and_rename(obj: object, export_dir: str, *args: object, **kwargs: object) -> object:
        if _is_writing.get():
            return save(obj, export_dir, *args, **kwargs)
        export_dir = _without_file_scheme(export_dir)
        if not (is_local(export_dir) or is_remote(export_dir)):
            return save(obj, export_dir, *args, **kwargs)
        is_trackable = isinstance(obj, tf.__internal__.tracking.Trackable)
        parts = tf.train.TrackableView(obj).descendants() if is_trackable else ()
        variables = [unwrap(part) for part in parts if is_variable(part)]
        strategies = (getattr(variable, "distribute_strategy", None) for variable in variables)
        strategy = next(filter(is_ours, (*strategies, tf.distribute.get_strategy())), None)
        if strategy is None:
            return save(obj, export_dir, *args, **kwargs)
        if is_remote(export_dir):
            _write_to_url(strategy, str(export_dir), lambda: save(obj, export_dir, *args, **kwargs))
            return [], {}
        path = os.path.abspath(export_dir)
        write_once(
            strategy,
            list({id(variable): variable for variable in variables}.values()),
            path,
            "SavedModel",
            lambda: write_and_move(path, lambda temporary: save(obj, temporary, *args, **kwargs)),
        )
        return [], {}  # only Keras 2 reads the saved nodes, and it is writing already

    return save_and_rename


def _without_file_scheme(path: str) -> str:
    is_file_url = isinstance(path, str) and path.startswith("file:///")
    return path.removeprefix("file://") if is_file_url else path


def _write_to_url(strategy: tf.distribute.Strategy, url: str, write: Callable[[], object]) -> None:
    if _is_writing.get():  # it is this rank's turn already
        write()
        return
    token = _is_writing.set(True)
    try:
        write_in_turn(strategy, url, write)
    finally:
        _is_writing.reset(token)


def gathered_optimizer_state(model: keras.Model) -> contextlib.AbstractContextManager[None]:
    """Returns a context in which sharded optimizer state is gathered, so that it can be saved.

    All ranks must enter it.
    """
    runner = runner_of(model.distribute_strategy)
    for state in runner.state.recoverables:
        state.before_save()
    return runner.updater.gathered(getattr(model, "optimizer", None))


def is_local(path: object) -> bool:
    """Returns whether a path is on the local file system."""
    return isinstance(path, str | os.PathLike) and "://" not in str(path)


def is_remote(path: object) -> bool:
    """Returns whether a path is a URL that names the same file on all hosts."""
    return (
        isinstance(path, str | os.PathLike)
        and not is_local(path)
        and not str(path).startswith(_PRIVATE_SCHEMES)
    )


def write_and_move(path: str, write: Callable[[str], object]) -> list[pathlib.Path]:
    """Calls `write` with a temporary path, then moves its files into place, and returns them.

    They end up at `path`, and at names with that prefix. A new folder appears as a whole; in one
    that exists, each file is replaced.
    """
    # A final slash stays, since it is part of the prefix of a TensorFlow checkpoint.
    folder, base = os.path.split(os.path.join(os.getcwd(), path))
    os.makedirs(folder, exist_ok=True)
    # An existing folder may be a mount point, or have a parent that cannot be written.
    scratch = path if os.path.isdir(path) else folder
    with tempfile.TemporaryDirectory(prefix=f".{base}.", dir=scratch) as temporary:
        token = _is_writing.set(True)
        try:
            write(os.path.join(temporary, base))
        finally:
            _is_writing.reset(token)
        written = [file for file in pathlib.Path(temporary).rglob("*") if file.is_file()]
        for file in written:
            sync(file)
        # The index, which refers to the other files, comes last.
        for name in sorted(os.listdir(temporary), key=lambda name: name in (base, f"{base}.index")):
            _move(os.path.join(temporary, name), os.path.join(folder, name))
    sync(folder)
    return [folder / file.relative_to(temporary) for file in written]
