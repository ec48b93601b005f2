"""Checkpoint files: written atomically, and verified by checksums when read."""

import io
import json
import logging
import os
import pathlib
import re
import zipfile
from typing import Any, NamedTuple

import numpy as np

from tfdist.errors import CheckpointError
from tfdist.state.position import TrainingPosition
from tfdist.state.training_state import is_extension_dtype

_log = logging.getLogger(__name__)
FORMAT = 3
READABLE_FORMATS = (2, FORMAT)
_NPY_PREFIX_BYTES = 10  # the magic string, the version and the length of the header
_PATTERN = re.compile(r"epoch-(\d{6,})(?:-step-(\d{8,}))?\.tfdist")


class Checkpoint(NamedTuple):
    """The contents of a checkpoint file."""

    about: dict[str, Any]  # JSON metadata: the format, the training position, the model's signature, callback states
    arrays: dict[str, np.ndarray]

    @property
    def position(self) -> TrainingPosition:
        """The training position to resume from."""
        return TrainingPosition(**self.about["place"])


def pack(checkpoint: Checkpoint) -> bytes:
    """Serializes a checkpoint, with checksums.

    Example:
        >>> unpack(pack(Checkpoint({"epoch": 3}, {"w": np.ones(2)}))).about
        {'epoch': 3}
    """
    buffer = io.BytesIO()
    dtypes = {name: array.dtype.name for name, array in checkpoint.arrays.items() if is_extension_dtype(array.dtype)}
    arrays = {name: array.view(f"V{array.itemsize}") if name in dtypes else array for name, array in checkpoint.arrays.items()}
    about = np.frombuffer(json.dumps({**checkpoint.about, "dtypes": dtypes}).encode(), np.uint8)
    np.savez(buffer, **{**arrays, "__about__": about})  # type: ignore[arg-type]
    return buffer.getvalue()


def unpack(data: bytes) -> Checkpoint:
    """Deserializes a checkpoint; a `CheckpointError` if it is truncated or corrupt."""
    try:
        with zipfile.ZipFile(io.BytesIO(data)) as file:
            arrays = {name.removesuffix(".npy"): _read_array(file.read(name)) for name in file.namelist()}
        about = json.loads(arrays.pop("__about__").tobytes().decode())
    except (zipfile.BadZipFile, EOFError, KeyError, OSError, ValueError) as error:
        raise CheckpointError("The checkpoint is truncated or corrupt.", cause=str(error)) from error
    arrays |= {name: arrays[name].view(dtype) for name, dtype in about.pop("dtypes", {}).items()}
    return Checkpoint(about, arrays)


def _read_array(data: bytes) -> np.ndarray:
    # Files up to 1.0.0 describe float8_e5m2 by a type code that NumPy writes, but does not read.
    if data.startswith(b"{'descr': '<f1'", _NPY_PREFIX_BYTES):
        data = data.replace(b"<f1", b"|V1", 1)
    return np.lib.format.read_array(io.BytesIO(data), allow_pickle=False)


def write(folder: pathlib.Path, checkpoint: Checkpoint, keep: int) -> None:
    """Writes a checkpoint atomically, and removes the oldest ones until `keep` remain."""
    folder.mkdir(parents=True, exist_ok=True)
    epoch, step, *_ = checkpoint.position
    path = folder / (f"epoch-{epoch:06d}-step-{step:08d}.tfdist" if step else f"epoch-{epoch:06d}.tfdist")
    temporary = path.with_suffix(".tmp")
    with open(temporary, "wb") as file:
        file.write(pack(checkpoint))
        file.flush()
        os.fsync(file.fileno())
    os.replace(temporary, path)
    for old in files(folder)[:-keep]:
        old.unlink()


def files(folder: pathlib.Path) -> list[pathlib.Path]:
    """The checkpoints in a folder, the newest last."""
    found = [(match, path) for path in folder.glob("*.tfdist") if (match := _PATTERN.fullmatch(path.name))]
    return [path for _, path in sorted(found, key=lambda pair: (int(pair[0][1]), int(pair[0][2] or 0)))]


def newest(folder: pathlib.Path) -> tuple[pathlib.Path, Checkpoint] | None:
    """The newest intact checkpoint, or None if the folder has no checkpoints; logs a warning for each damaged one."""
    damaged = []
    for path in reversed(files(folder)):
        try:
            return path, unpack(path.read_bytes())
        except ValueError as error:
            _log.warning("%s is damaged, so the previous one is used. %s", path, error)
            damaged.append(path.name)
    if damaged:
        raise CheckpointError(
            "All checkpoints are damaged, and none is overwritten; use another folder to start over.",
            directory=str(folder),
            damaged=damaged,
        )
    return None
