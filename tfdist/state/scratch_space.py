"""The part of the temporary folder that the ranks of a host may fill."""

import os
import tempfile


def scratch_folder() -> str:
    """Returns the temporary folder; `tempfile` would take another if `TMPDIR` cannot be written."""
    return os.environ.get("TMPDIR") or tempfile.gettempdir()


class ScratchBudget:
    """Half of the space that is free at the first request, for all ranks of a host together.

    Args:
        local_ranks: The number of ranks that each get an equal part of it.
    """

    def __init__(self, local_ranks: int = 1) -> None:
        self._local_ranks = local_ranks
        self._half: int | None = None
        self._taken = 0

    def take(self, size: int, free: int) -> None:
        """Reserves `size` bytes, or raises `OSError`; `free` is the disk's current free space."""
        if self._half is None:
            self._half = free // 2
        # The script may need the disk too, for example to download the values that it loads.
        if free - size < self._half or self._taken + size > self._half // self._local_ranks:
            raise OSError("the ranks of this host would take more than half of its free space")
        self._taken += size
