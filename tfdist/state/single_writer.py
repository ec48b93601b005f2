"""Notices that two runs save checkpoints in one directory."""

from __future__ import annotations

from collections.abc import Collection

from tfdist.errors import CheckpointError
from tfdist.state.archives import Archives
from tfdist.state.checkpoint_file import committed
from tfdist.state.storage import ANOTHER_RUN, Storage, StorageError


class OwnCheckpoints:
    """The checkpoints that a job has found or written. Locks would not work in buckets."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._found: set[str] | None = None
        self._ids: dict[str, set[str]] = {}  # of the saves under each name

    def begin(self, names: Collection[str]) -> None:
        """Records the checkpoints that exist at the start of `fit`.

        A rank that becomes rank 0 later records them at its first `check`.
        """
        self._found = set(committed(names))

    def add(self, name: str, checkpoint_id: str) -> None:
        """Notes a save that is about to begin."""
        self._ids.setdefault(name, set()).add(checkpoint_id)

    def check(self, names: Collection[str]) -> None:
        """Raises `CheckpointError` if a listing has a checkpoint that another run has written."""
        if self._found is None:
            self.begin(names)
        new = [name for name in committed(names) if name not in (self._found or ())]
        foreign = [name for name in new if name not in self._ids]
        # Runs that began together use the same names.
        foreign += [name for name in new[-1:] if name in self._ids and not self._has_own_id(name)]
        if foreign:
            raise CheckpointError(
                ANOTHER_RUN, directory=str(self._storage.location), file=foreign[0]
            )

    def _has_own_id(self, name: str) -> bool:
        try:
            sizes = {name: stamp[0] for name, stamp in self._storage.stamps([name]).items()}
            return (
                name not in sizes
                or Archives(self._storage, name, sizes).about.get("id") in self._ids[name]
            )
        except (CheckpointError, StorageError):  # damage shows no other run
            return True
