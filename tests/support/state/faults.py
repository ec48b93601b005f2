"""Faults at seeded moments of a save by two ranks that keep one checkpoint; after each, the last
committed one must load.
"""

import contextlib
import errno
import io
import logging
import math
import os
import pathlib
import subprocess
import sys
import threading
import time
from unittest import mock

import numpy as np

from tests.support.state.stored import at_epoch, load, on_threads, save
from tfdist.state import storage
from tfdist.state.checkpoint_file import Shard

LENGTH = 1_000_000  # of two float32 arrays: rank 0's file takes two parts of an upload


def values(epoch):
    return np.arange(LENGTH, dtype=np.float32) + epoch


def frozen_values(epoch):
    """They change now and then, so that faults also meet the replacement of their files."""
    return values(epoch // 3)


def save_epoch(folder, epoch, frozen=""):
    """Whether the save succeeded, on which the ranks must agree.

    With `frozen`, "linked" or "shared", it includes an array in frozen files of that kind.
    """

    def on_rank(group):
        half = range(group.rank * LENGTH // 2, (group.rank + 1) * LENGTH // 2)
        state = {
            "v0": values(epoch),
            "v1": Shard(values(epoch)[half.start : half.stop], (LENGTH,), half),
        }
        options = {}
        if frozen:
            state["v2"] = Shard(frozen_values(epoch)[half.start : half.stop], (LENGTH,), half)
            options = {"frozen": ["v2"], "incremental": frozen == "shared"}
        with contextlib.suppress(storage.StorageError):
            return save(folder, at_epoch(epoch), state, group, keep=1, **options)

    (outcome,) = set(on_threads(2, on_rank))
    return bool(outcome)


def loaded_epoch(folder):
    about, arrays = load(folder)
    epoch = about["place"]["epoch"]
    if "v2" in arrays:
        assert np.array_equal(arrays.pop("v2"), frozen_values(epoch))
    assert [np.array_equal(array, values(epoch)) for array in arrays.values()] == [True, True]
    return epoch


def assert_recovers(folder, epoch, frozen=""):
    """The next save succeeds, and removes all that the faults have left."""
    assert save_epoch(folder, epoch, frozen)
    assert loaded_epoch(folder) == epoch
    assert len(storage.storage_at(folder).sizes()) == (4 if frozen else 2)


def kill(folder, moments, frozen=""):
    """SIGKILL of a process that does nothing but save.

    Returns how many kills left unfinished or unreferenced files.
    """
    epoch = interrupted = 0
    for share in np.random.default_rng(0).random(moments):
        command = [
            sys.executable,
            "-m",
            "tests.support.state.faults",
            str(folder),
            str(epoch + 1),
            frozen,
        ]
        with subprocess.Popen(
            command, cwd=pathlib.Path(__file__).parents[3], stdout=subprocess.PIPE, text=True
        ) as process:
            try:
                first = process.stdout.readline()
                time.sleep(share * float(first.split()[1]))
            finally:
                process.kill()
            committed = int([first, *process.stdout][-1].split()[0])
        interrupted += len(os.listdir(folder)) > (4 if frozen else 2)
        epoch = loaded_epoch(folder)
        assert epoch in (committed, committed + 1)
    assert_recovers(folder, epoch + 1, frozen)
    return interrupted


@contextlib.contextmanager
def disk_with(free_bytes):
    """Simulates a disk on which checkpoints' writes fail with ENOSPC after so many bytes."""

    class File(io.FileIO):
        def write(self, data):
            nonlocal free_bytes
            if free_bytes <= 0:
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            written = super().write(data[:free_bytes])
            free_bytes -= written
            return written

    def limited(path, mode):
        return io.BufferedWriter(File(path, mode)) if "w" in mode else open(path, mode)

    with mock.patch.object(storage, "open", limited, create=True):
        yield


def fill_disk(folder, moments):
    """Every other save would replace the committed checkpoint. Returns how many saves failed."""
    assert save_epoch(folder, 1)
    for moment, free_bytes in enumerate(
        np.random.default_rng(0).integers(8 * LENGTH, size=moments).tolist()
    ):
        with disk_with(free_bytes):
            assert not save_epoch(folder, 1 + moment % 2)
        assert loaded_epoch(folder) == 1
    assert_recovers(folder, 2)
    return moments


class Outages:
    """A WSGI application around another, which answers some requests with an error."""

    def __init__(self, application):
        self._application = application
        self._lock = threading.Lock()
        self.fail()

    def fail(self, after=math.inf, count=math.inf):
        self.requests = 0
        self._first = after
        self._last = after + count

    def __call__(self, environ, respond):
        with self._lock:
            self.requests += 1
            if not self._first < self.requests <= self._last:
                return self._application(environ, respond)
        environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
        respond("500 Internal Server Error", [])
        return [b"<Error><Code>InternalError</Code><Message>outage</Message></Error>"]


def s3_environ():
    """Returns an environment with dummy credentials, in which clients look for no others."""
    environ = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("AWS_") and "proxy" not in name.lower()
    }
    environ |= dict.fromkeys(["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"], "testing")
    environ |= dict.fromkeys(["AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"], os.devnull)
    environ |= {
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_DEFAULT_REGION": "us-east-1",
        "AWS_MAX_ATTEMPTS": "1",
    }
    return environ


@contextlib.contextmanager
def s3_server():
    """Moto's server on loopback, with the bucket "runs". Only tfdist retries, twice and at once."""
    with (
        mock.patch.dict(os.environ, s3_environ(), clear=True),
        mock.patch.object(storage.Bucket, "request_bytes", 5 * 2**20),
        mock.patch.object(storage.Bucket, "delays_s", (0, 0)),
    ):
        import s3fs
        from moto.moto_server.werkzeug_app import create_backend_app
        from werkzeug.serving import make_server

        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        server = make_server(
            "127.0.0.1", 0, outages := Outages(create_backend_app("s3")), threaded=True
        )
        threading.Thread(target=server.serve_forever, daemon=True).start()
        os.environ["AWS_ENDPOINT_URL"] = endpoint = f"http://127.0.0.1:{server.port}"
        try:
            files = s3fs.S3FileSystem(
                endpoint_url=endpoint, use_listings_cache=False, skip_instance_cache=True
            )
            files.retries = 1
            files.makedirs("runs", exist_ok=True)
            # Each new client takes half a second.
            with mock.patch("fsspec.filesystem", return_value=files):
                yield outages
        finally:
            server.shutdown()
            server.server_close()


def fail_bucket(outages, folder, moments):
    """The bucket fails from some request of a save on.

    Returns how many saves failed; the others were committed by then.
    """
    assert save_epoch(folder, 1)
    outages.fail()
    assert save_epoch(folder, 2)
    epoch = 2
    failed = 0
    for moment, after in enumerate(
        np.random.default_rng(0).integers(outages.requests, size=moments)
    ):
        outages.fail(after)
        is_saved = save_epoch(folder, epoch + moment % 2)
        outages.fail()
        epoch = epoch + is_saved * (moment % 2)
        failed = failed + (not is_saved)
        assert loaded_epoch(folder) == epoch
    assert_recovers(folder, epoch + 1)
    return failed


if __name__ == "__main__":
    for number in range(int(sys.argv[2]), int(sys.argv[2]) + 1000):
        start_s = time.monotonic()
        assert save_epoch(sys.argv[1], number, sys.argv[3])
        print(number, time.monotonic() - start_s, flush=True)
