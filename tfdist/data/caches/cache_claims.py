"""Decides which rank may write a cache file, through small files beside it.

A collective cannot do that, since a script may create a cache on some ranks only.

```
file.writer    the rank that writes `file`, and the size of its job; created exclusively
file.wanted    the rank that is about to claim `file`, or "several"
```

Timing can change which rank gets a file, but never gives it to two.
"""

import contextlib
import logging
import pathlib
import time
import uuid

import tensorflow as tf

_log = logging.getLogger(__name__)
_WRITER = ".writer"
_WANTED = ".wanted"
_WAIT_S = 2.0  # for other ranks to reach the same line of the script
_POLL_S = 0.02
# A file that is a rank's own costs the whole wait, and a script may have hundreds.
_MAX_WAITS = 4
_unshared_files: set[str] = set()


def is_claimed(file: str) -> bool:
    """Returns whether a rank of this job or an earlier one has claimed a file."""
    return tf.io.gfile.exists(file + _WRITER)


def is_claimed_by(file: str, rank: int) -> bool:
    """Returns whether this rank has claimed a file, in this job or an earlier one."""
    return _read(file + _WRITER).startswith(f"{rank} ")


def claim(file: str, rank: int, num_ranks: int) -> None:
    """Claims a file, unless another rank has."""
    # The folder may not exist yet. If it is still missing at the first read, TensorFlow says so.
    with contextlib.suppress(OSError, tf.errors.OpError):
        if not _is_url(file) and not is_claimed_by(file, rank):
            pathlib.Path(file + _WRITER).touch(exist_ok=False)
        with tf.io.gfile.GFile(file + _WRITER, "w") as marker:
            marker.write(f"{rank} {num_ranks}\n")


def is_only_user(file: str, rank: int) -> bool:
    """Waits briefly for another rank to name the same file, and returns whether none has."""
    # TensorFlow cannot create an object in a bucket exclusively.
    if _is_url(file) or is_claimed(file):
        return False
    wanted = pathlib.Path(file + _WANTED)
    end_s = time.monotonic()
    if len(_unshared_files) < _MAX_WAITS:
        end_s += _WAIT_S
    with contextlib.suppress(OSError):
        with contextlib.suppress(FileExistsError), wanted.open("x") as marker:
            marker.write(str(rank))
        while wanted.read_text() == str(rank):
            if is_claimed(file) or time.monotonic() >= end_s:
                wanted.unlink()
                if is_claimed(file):
                    return False
                _unshared_files.add(file)
                return True
            time.sleep(_POLL_S)
    mark_as_shared(file)
    return False


def mark_as_shared(file: str) -> None:
    """Tells a rank in `is_only_user`, now or later, that another has named the file too."""
    if not _is_url(file):
        # Rewriting the marker in place would let another rank read it while it is empty.
        temporary = pathlib.Path(f"{file}{_WANTED}.{uuid.uuid4().hex[:8]}")
        with contextlib.suppress(OSError):
            temporary.write_text("several")
            temporary.replace(file + _WANTED)


def is_shared(file: str) -> bool:
    """Returns whether a rank of this job or an earlier one has marked a file as shared."""
    return _read(file + _WANTED) == "several"


def warn_of_other_job_size(file: str, num_ranks: int) -> None:
    """Warns of a cache from a job of another size, since the script may have sliced it by rank."""
    writer, _, num_writers = _read(file + _WRITER).strip().partition(" ")
    if num_writers not in ("", str(num_ranks)):
        _log.warning(
            "The cache %s was written by rank %s of %s ranks, and this job has %d. If the script "
            "selects its samples by rank, it holds the wrong shard: delete all ranks' cache files. "
            "Otherwise, delete only %s to silence this warning.",
            file,
            writer,
            num_writers,
            num_ranks,
            file + _WRITER,
        )


def _is_url(file: str) -> bool:
    return "://" in file


def _read(path: str) -> str:
    try:
        with tf.io.gfile.GFile(path) as marker:
            return marker.read()
    except tf.errors.OpError:  # it is missing, or another rank is writing it
        return ""
