"""Single-process results that tests compare with, computed once for all ranks and layouts.

Use `plain_reference` wherever possible: tfdist patches Keras process-wide, so a faulty patch would
break a reference in the same process just as it breaks the test. `tfdist_reference` is for results
that need tfdist's own optimizers, callbacks or pipeline schedules.

Results are cached in a folder that conftest.py makes for one test run. The first process that asks
for a key computes it, and the others wait. Without that folder nothing is cached.
"""

import contextlib
import hashlib
import os
import pathlib
import pickle
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import TypeVar

import cloudpickle

from tests.support.preloaded import preloaded, Process

FOLDER = "TFDIST_TEST_REFERENCES"
SERVER = "TFDIST_TEST_PLAIN_SERVER"
Result = TypeVar("Result")


def plain_reference(key: object, compute: Callable[[], Result]) -> Result:
    """Returns the cached result of `compute` in a process that never imported tfdist.

    The process has one CPU device and an empty working directory. It inherits no seed, dtype policy
    or mock, so `compute` must set what it needs.

    Args:
        key: Identifies the result among all tests, by its `repr`.
        compute: Is sent by cloudpickle, so it may capture arrays and functions, but no models or
            datasets. It returns plain values and arrays.
    """
    return cached(("plain", key), lambda: compute_without_tfdist(compute))


def tfdist_reference(key: object, compute: Callable[[], Result]) -> Result:
    """Returns the cached result of `compute` in this process, with tfdist and its patches.

    Only one rank calls `compute`, so it must not communicate. Call this outside a strategy's scope.
    """
    return cached(("tfdist", key), compute)


def plain_server() -> str:
    """Returns the socket of the server that forks plain processes; ranks use their pytest's."""
    if SERVER in os.environ:
        return os.environ[SERVER]
    return preloaded(without_tfdist=True)


def compute_without_tfdist(compute: Callable[[], Result]) -> Result:
    """Returns the result of `compute` in a new plain process, without caching it."""
    with tempfile.TemporaryDirectory(prefix="tfdist-plain-") as name:
        folder = pathlib.Path(name)
        log = folder / "log"
        (folder / "function").write_bytes(cloudpickle.dumps(compute))
        environ = os.environ | {"TMPDIR": name}
        process = Process(plain_server(), "tests.support.plain_process:main", [], log, environ)
        try:
            code = process.wait()
        finally:
            process.kill()
        if code:
            raise RuntimeError(f"The plain reference exited with code {code}:\n{log.read_text()}")
        return pickle.loads((folder / "result").read_bytes())


def cached(key: object, compute: Callable[[], Result]) -> Result:
    """Returns the picklable result of `compute`, which the first caller with this key runs."""
    if FOLDER not in os.environ:
        with alone():
            return compute()
    name = hashlib.sha256(repr(key).encode()).hexdigest()[:32]
    result = pathlib.Path(os.environ[FOLDER], name)
    claim = result.with_suffix(".claim")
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
        if name.startswith(("OMPI_COMM_", "PMIX_RANK", "HOROVOD_RANK", "HOROVOD_SIZE", "TF_CONFIG"))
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
