"""A folder for the files of a run, which all ranks share and a restart finds again."""

from __future__ import annotations

import hashlib
import json
import logging
import os
import pathlib
import re
import shlex
import sys
from collections.abc import Sequence
from typing import cast

from tfdist.cluster.notice import notice
from tfdist.cluster.world import World
from tfdist.errors import ArgumentTypeError, CheckpointError
from tfdist.integration.tensorflow_settings import adopt_seeds
from tfdist.limits import parse_json
from tfdist.state import job_seeds
from tfdist.state.random_states import is_python_unseeded
from tfdist.state.storage import Folder, Storage, storage_at, StorageError
from tfdist.strategy.object_collectives import ObjectCollectives

_log = logging.getLogger(__name__)
_FILE = "run.json"
_MAX_BYTES = 2**20


def open_run_folder(
    parent: str | os.PathLike[str], world: World, objects: ObjectCollectives
) -> str:
    """Implements `HierarchicalStrategy.run_folder`. This is a collective."""
    if not isinstance(parent, str | os.PathLike):
        raise ArgumentTypeError("`parent` must be a path or a URL.", type=type(parent).__name__)
    root = str(storage_at(parent).location)
    answer = None
    if world.rank == 0:
        folder = f"{root}/{folder_name(sys.argv)}"
        try:
            answer = folder, _stored_seeds(storage_at(folder)), ""
        except CheckpointError as error:
            answer = folder, "", str(error)
    folder, seeds, failure = cast(tuple[str, str, str], objects.broadcast(answer, 0))
    if failure:
        raise StorageError(f"The run folder cannot be used. {failure}")
    if isinstance(storage_at(folder), Folder):  # hosts may have disks of their own
        os.makedirs(folder, exist_ok=True)
    if seeds:
        adopt_seeds(
            seeds, is_unseeded=is_python_unseeded(), has_peers=world.has_peers, is_restart=True
        )
        if world.rank == 0:
            notice(_log, "Repeating the random numbers of %s; delete it for a new run.", folder)
    return folder


def folder_name(command: Sequence[str]) -> str:
    """Names a run after its script and its arguments.

    Example:
        >>> folder_name(["/home/me/train.py", "--rate", "0.1"])
        'train-97736bc4'
    """
    script, *arguments = command
    stem = re.sub(r"[^\w.-]+", "_", pathlib.Path(script).stem).strip("-._")[:64] or "run"
    digest = hashlib.blake2b(json.dumps(arguments).encode(), digest_size=4).hexdigest()
    return f"{stem}-{digest}"


def _stored_seeds(storage: Storage) -> str:
    """Returns the seeds that a restarted run should adopt, or "" to keep the current seeds.

    A new run has no stored seeds yet, so it stores its current seeds and gets "".
    """
    size = storage.sizes().get(_FILE)
    if size is None:
        record = {"command": shlex.join(sys.argv), "seeds": job_seeds.first_seeds()}
        storage.write(_FILE, lambda file: file.write(json.dumps(record, indent=1).encode()))
        return ""
    try:
        text = storage.read(_FILE, 0, min(size, _MAX_BYTES)).decode()
        seeds = cast(dict[str, str], parse_json(text, _FILE, _MAX_BYTES))["seeds"]
        job_seeds.decode(seeds)
    except (KeyError, TypeError, ValueError) as error:
        if isinstance(error, StorageError):
            raise
        raise CheckpointError(
            f"Its {_FILE} is damaged: delete that file.", directory=str(storage.location)
        ) from error
    return job_seeds.seeds_for_restart(seeds)
