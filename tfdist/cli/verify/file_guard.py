"""Keeps a script from changing saved models, checkpoints and other files that already exist.

```
saving a model or checkpoint          redirected to a scratch folder, where loading finds it
opening an existing file to write     redirected likewise
deleting or renaming an existing one  skipped
any other change that Python audits   stops the script
```

Other new files are written normally, since a script may download or prepare its data. This guards
against accidents and is no sandbox: it does not see subprocesses or other native libraries.
"""

import builtins
import contextlib
import functools
import hashlib
import inspect
import io
import os
import pathlib
import shutil
import sys

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.patches import Patch
from tfdist.cli.verify.hooks import Function, intercept
from tfdist.cli.verify.recorder import Recorder


class FileGuard:
    """The hooks that protect files.

    Args:
        scratch: The folder for redirected files. All ranks share it, as they would the real one.
        start_ns: Files that were last changed up to this time are protected.
        recorder: Receives notes on what was redirected or skipped, and can stop the script.
    """

    def __init__(self, scratch: pathlib.Path, start_ns: int, recorder: Recorder) -> None:
        self._scratch = scratch.resolve()
        self._start_ns = start_ns
        self._recorder = recorder
        # `keras.utils.get_file` extracts its archive again on each call.
        keras_home = os.environ.get("KERAS_HOME", os.path.expanduser("~/.keras"))
        unprotected = (os.path.join(keras_home, "datasets"), "/proc", "/sys")
        self._unprotected = tuple(os.path.realpath(path) + os.sep for path in unprotected)

    def install(self, patch: Patch) -> None:
        """Guards the file functions of Python, TensorFlow and h5py, until the process exits."""

        def guard(handler: Function, positions: object, owner: object, *names: str) -> None:
            for name in names:
                intercept(patch, owner, name, functools.partial(handler, positions))

        guard(self._save, 1, tf.train.Checkpoint, "save", "write")
        guard(self._load, 1, tf.train.Checkpoint, "restore", "read")
        guard(self._save, 1, tf.saved_model, "save")
        guard(self._load, 0, tf.saved_model, "load")
        intercept(patch, tf.train.CheckpointManager, "save", self._save_managed)

        guard(self._open, 0, builtins, "open")
        guard(self._open, 0, io, "open")
        guard(self._open, 0, pathlib.Path, "open")
        guard(self._open, 1, tf.io.gfile.GFile, "__init__")
        with contextlib.suppress(ImportError):
            import h5py

            guard(self._open, 1, h5py.File, "__init__")

        guard(self._skip, [0], os, "remove", "unlink")
        guard(self._skip, [0, 1], os, "rename", "replace")
        guard(self._skip, [0], shutil, "rmtree")
        guard(self._skip, [0], tf.io, "write_file")
        guard(self._skip, [0], tf.io.gfile, "remove", "rmtree")
        guard(self._skip, [0, 1], tf.io.gfile, "rename")
        guard(self._skip, [1], tf.io.gfile, "copy")
        # Changing a file's metadata, as `shutil.copy` does, would make it look new.
        guard(self._skip, [0], os, "chmod", "utime")
        sys.addaudithook(self._audit)

    def install_for_keras(self, patch: Patch) -> None:
        """Redirects the saving and loading of Keras models."""
        save = functools.partial(self._save, 1)
        for name in ("save", "save_weights", "export"):
            intercept(patch, keras.Model, name, save)
        for name in ("save_model", "save_weights"):
            intercept(patch, keras.saving, name, save)
        for owner in (keras.Model, keras.saving):
            intercept(patch, owner, "load_weights", functools.partial(self._load, 1))
        intercept(patch, keras.saving, "load_model", functools.partial(self._load, 0))

    def _save(self, position: int, save: Function, /, *args: object, **kwargs: object) -> object:
        call = _Call(save, args, kwargs)
        path = _as_path(call.get(position))
        if path:
            call.set(position, self._redirect(path))
        return call.run()

    def _load(self, position: int, load: Function, /, *args: object, **kwargs: object) -> object:
        call = _Call(load, args, kwargs)
        path = _as_path(call.get(position))
        if path:
            copy = self._scratch_path(path)
            # The path of a TensorFlow checkpoint is a prefix.
            if os.path.exists(copy) or os.path.exists(f"{copy}.index"):
                call.set(position, copy)
        return call.run()

    def _save_managed(
        self, save: Function, manager: tf.train.CheckpointManager, *args: object, **kwargs: object
    ) -> object:
        """Saves without the manager, which would delete its older checkpoints."""
        return manager.checkpoint.save(os.path.join(manager.directory, "ckpt"))

    def _open(self, position: int, opener: Function, /, *args: object, **kwargs: object) -> object:
        call = _Call(opener, args, kwargs)
        path = _as_path(call.get(position))
        # With an `opener`, as in `tempfile`, the path may be that of a folder.
        if not path or os.path.isdir(path):
            return call.run()

        mode = str(call.get(position + 1) or "r")
        if not set(mode).isdisjoint("wax+"):
            self._record(path)
        copy = self._scratch_path(path)
        if not os.path.isfile(copy):
            if set(mode).isdisjoint("wa+") or not self._is_protected(path):
                return call.run()
            self._redirect(path)
            if "w" not in mode and os.path.isfile(path):
                with io.FileIO(path) as source, io.FileIO(copy, "w") as target:
                    shutil.copyfileobj(source, target)
        is_path_object = isinstance(call.get(position), pathlib.Path)
        call.set(position, pathlib.Path(copy) if is_path_object else copy)
        return call.run()

    def _skip(
        self, positions: list[int], change: Function, /, *args: object, **kwargs: object
    ) -> object:
        call = _Call(change, args, kwargs)
        # `shutil.rmtree` passes names relative to a folder that has been checked already.
        if kwargs.get("dir_fd") is not None:
            return call.run()
        if len(positions) == 2:  # a rename
            self._record(_as_path(call.get(0)))
        for position in positions:
            path = _as_path(call.get(position))
            if self._is_protected(path):
                self._recorder.result.notes.add(f"Skipped a change to {path}.")
                return None
        return call.run()

    def _record(self, path: str) -> None:
        """Notes a file that this process changes; Keras's own saves have been redirected before."""
        path = path if "://" in path else os.path.abspath(path)
        if not path.startswith((str(self._scratch.parent), "/dev/", "ram://", *self._unprotected)):
            self._recorder.result.written.add(path)

    def _audit(self, event: str, args: tuple[object, ...]) -> None:
        """Stops the script before a change that has bypassed the other hooks."""
        match (event, *args):
            case ("open", target, _, int(flags)) if flags & (os.O_WRONLY | os.O_RDWR):
                # Temporary files are opened by the path of their folder.
                targets = [] if os.path.isdir(_as_path(target)) else [target]
            case ("os.remove", target, -1) | ("os.truncate", target, _):
                targets = [target]
            case ("os.rename", source, target, -1, -1):
                targets = [source, target]
            case _:
                return
        for path in map(_as_path, targets):
            if self._is_protected(path):
                self._recorder.stop(f"the script was stopped before it could change {path}.")

    def _redirect(self, path: str) -> str:
        copy = self._scratch_path(path)
        if copy != path:
            os.makedirs(os.path.dirname(copy), exist_ok=True)
            self._recorder.result.notes.add(f"Wrote {path} to a temporary folder instead.")
        return copy

    def _scratch_path(self, path: str) -> str:
        if path.startswith((str(self._scratch), "ram://")):
            return path
        folder, name = os.path.split(os.path.abspath(path))
        digest = hashlib.sha256(os.fsencode(folder)).hexdigest()[:16]
        return os.path.join(self._scratch, digest, name)

    def _is_protected(self, path: str) -> bool:
        """Returns whether a path is remote, or is or contains a file from before the command."""
        if "://" in path:
            return not path.startswith("ram://")
        if not os.path.isdir(path):
            return self._is_old_file(path)
        for folder, _, names in os.walk(path):
            if any(self._is_old_file(os.path.join(folder, name)) for name in names):
                return True
        return False

    def _is_old_file(self, path: str) -> bool:
        try:
            status = os.stat(path)
        except OSError:
            return False
        # Locks, pipes and devices are empty.
        if status.st_size == 0 or status.st_ctime_ns > self._start_ns:
            return False
        return "__pycache__" not in path and not os.path.realpath(path).startswith(
            self._unprotected
        )


class _Call:
    """A pending call, whose arguments are found by position even if passed by keyword."""

    def __init__(
        self, function: Function, args: tuple[object, ...], kwargs: dict[str, object]
    ) -> None:
        self._function = function
        self._args = list(args)
        self._kwargs = kwargs

    def get(self, position: int) -> object:
        if position < len(self._args):
            return self._args[position]
        return self._kwargs.get(_parameters(self._function)[position])

    def set(self, position: int, value: object) -> None:
        if position < len(self._args):
            self._args[position] = value
        else:
            self._kwargs[_parameters(self._function)[position]] = value

    def run(self) -> object:
        return self._function(*self._args, **self._kwargs)


@functools.cache
def _parameters(function: Function) -> list[str]:
    return list(inspect.signature(function).parameters)


def _as_path(value: object) -> str:
    """Returns a path as a string, or "" for anything else, such as an open file."""
    if isinstance(value, tf.Tensor):
        value = tf.get_static_value(value)
    if isinstance(value, str | bytes | os.PathLike):
        return os.fsdecode(value)
    return ""
