"""What one process computes, computed once for all ranks and layouts of a test run.

    with a test run's folder          the first process that asks for a key computes it, the others wait and read it
    without (a function by hand)      whoever asks computes it

The folder is made by conftest.py, and gone when the run ends: nothing is kept from run to run.
"""

import contextlib
import hashlib
import os
import pathlib
import pickle
import time
from collections.abc import Callable, Iterator
from typing import Any

FOLDER = "TFDIST_TEST_REFERENCES"


def once(key: Any, compute: Callable[[], Any]) -> Any:
    """What `compute` returns, which must depend on the key only, and be plain values and arrays."""
    if FOLDER not in os.environ:
        with alone():
            return compute()
    name = hashlib.sha256(repr(key).encode()).hexdigest()[:32]
    result, claim = (
        pathlib.Path(os.environ[FOLDER], f"{name}{ending}") for ending in ("", ".claim")
    )
    while not result.exists():
        if not _claim(claim):
            time.sleep(0.02)
            continue
        try:
            temporary = result.with_suffix(".tmp")
            with alone():
                temporary.write_bytes(pickle.dumps(compute()))
            temporary.rename(result)
        finally:
            claim.unlink()
    return pickle.loads(result.read_bytes())


@contextlib.contextmanager
def alone() -> Iterator[None]:
    """Hides that this process is one of several: a rank may train a plain model here, which is
    refused elsewhere.
    """
    launch = {
        name: os.environ.pop(name)
        for name in list(os.environ)
        if name.startswith(("OMPI_COMM_", "HOROVOD_RANK", "TF_CONFIG"))
    }
    try:
        yield
    finally:
        os.environ.update(launch)


def _claim(claim: pathlib.Path) -> bool:
    """Whether this process is the one to compute.

    A claim of a process that is gone is taken away.
    """
    try:
        with open(claim, "x") as file:
            file.write(str(os.getpid()))
    except FileExistsError:
        try:
            owner = claim.read_text()
            if owner and not pathlib.Path("/proc", owner).exists():
                claim.unlink()
        except FileNotFoundError:
            pass
        return False
    return True
