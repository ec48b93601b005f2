"""Stores frozen arrays in files of their own, which later checkpoints use again."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from tfdist.errors import CheckpointError
from tfdist.state.archives import Archives
from tfdist.state.checkpoint_file import About, frozen_arrays, frozen_file_names, is_shared_file
from tfdist.state.storage import Stamp, Storage, StorageError

MIN_BYTES = 2**20  # Less is not worth another file for each rank.
# Rules that archive or purge files by their age begin at one day, and may also count hard links
# from the first write.
MAX_AGE_S = 12 * 3600


class FrozenArray(NamedTuple):
    """An array that training is not expected to change.

    Attributes:
        digest: Identifies its values, its dtype, and which rank writes which of its blocks.
        size: Its bytes.
        writers: The ranks that write a part of it.
    """

    digest: str
    size: int
    writers: list[int]


class FrozenFiles:
    """Decides which arrays a checkpoint takes from earlier files. Only rank 0 uses it.

    Any array may change, as do moving statistics or a weight that a callback assigns. Every save
    therefore compares digests, and stores what has changed with the trained weights.

    Args:
        storage: Where the checkpoints are.
        is_shared: Whether checkpoints refer to the same names. Otherwise each has hard links under
            its own name, so it can be copied or removed without regard to the others.
    """

    def __init__(self, storage: Storage, *, is_shared: bool) -> None:
        self._storage = storage
        self._is_shared = is_shared
        self._last: About = {}
        self._stamps: dict[str, Stamp] = {}
        self._previous_digests: dict[str, str] = {}

    def remember(self, about: About) -> None:
        """Notes a checkpoint whose files are intact: it has just been committed or verified."""
        self._last = {}
        if frozen_arrays(about) and bool(about["frozen"]["shared_id"]) == self._is_shared:
            with contextlib.suppress(StorageError):  # the next save writes them again
                self._stamps = self._storage.stamps(frozen_file_names(about).values())
                self._last = {key: about[key] for key in ("id", "place", "frozen")}

    def plan(self, header: About, arrays: Mapping[str, FrozenArray]) -> About:
        """Chooses a checkpoint's files of frozen arrays, and reuses existing ones if it can.

        Returns the entries to add to `header`: "frozen" for the metadata, and "reuses_frozen". The
        result is empty if the checkpoint gets no such files.
        """
        # An array that differs from the last save's is likely to change again.
        stable = {
            name: array
            for name, array in arrays.items()
            if self._previous_digests.get(name, array.digest) == array.digest
        }
        self._previous_digests = {name: array.digest for name, array in arrays.items()}

        stored = self._stored_among(arrays)
        not_stored = {name: array for name, array in stable.items() if name not in stored}
        # New files cost a copy of all arrays, which a few more do not justify.
        if stored and _size(not_stored) < max(MIN_BYTES, _size(stored) // 8):
            frozen = self._last["frozen"] | _describe(stored)
            if self._reuse(header | {"frozen": frozen}):
                return {"frozen": frozen, "reuses_frozen": True}

        if _size(stable) < MIN_BYTES:
            return {}
        shared_id = header["id"] if self._is_shared else None
        frozen = {
            "shared_id": shared_id,
            "bytes": _size(stable),
            "written_at_s": int(time.time()),
            **_describe(stable),
        }
        return {"frozen": frozen, "reuses_frozen": False}

    def _stored_among(self, arrays: Mapping[str, FrozenArray]) -> dict[str, FrozenArray]:
        """Returns the arrays that the last frozen files hold; none if those are mostly outdated."""
        digests = frozen_arrays(self._last)
        stored = {
            name: array for name, array in arrays.items() if digests.get(name) == array.digest
        }
        return stored if stored and 2 * _size(stored) >= self._last["frozen"]["bytes"] else {}

    def _reuse(self, header: About) -> bool:
        """Gives a checkpoint the last frozen files, and returns whether that was possible.

        It is not if the files are old, unreadable or modified.
        """
        written_at_s = self._last["frozen"].get("written_at_s")
        if not isinstance(written_at_s, int) or abs(time.time() - written_at_s) > MAX_AGE_S:
            return False
        sources = frozen_file_names(self._last)
        targets = frozen_file_names(header)
        try:
            stamps = self._storage.stamps(sources.values())
            if len(stamps) < len(sources) or stamps != self._stamps:
                return False
            self._storage.check_readable(list(sources.values()))
            if not self._is_shared:
                self._storage.link_all({name: sources[rank] for rank, name in targets.items()})
        except StorageError:  # some file systems have no hard links
            return False
        return True


def unused_shared_files(
    storage: Storage, names: Collection[str], checkpoints: Iterable[str], current: About
) -> list[str]:
    """Returns the shared files among `names` that neither `current` nor the checkpoints use.

    If a checkpoint cannot be read, it may need any of them, so the result is empty.
    """
    unused = set(filter(is_shared_file, names)) - set(frozen_file_names(current).values())
    try:
        sizes = storage.sizes() if unused else {}
        for name in checkpoints:
            if unused:
                unused -= set(frozen_file_names(Archives(storage, name, sizes).about).values())
    except CheckpointError:
        return []
    return sorted(unused)


def _size(arrays: Mapping[str, FrozenArray]) -> int:
    return sum(array.size for array in arrays.values())


def _describe(arrays: Mapping[str, FrozenArray]) -> About:
    ranks: set[int] = set()
    for array in arrays.values():
        ranks.update(array.writers)
    digests = {name: array.digest for name, array in arrays.items()}
    return {"ranks": sorted(ranks), "digests": digests}
