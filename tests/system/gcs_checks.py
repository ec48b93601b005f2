"""Checkpoints on gs://, with the real gcsfs and a local emulator: make test-system NAME=gcs."""

import os
import socket
from unittest import mock

import fsspec
import numpy as np
import pytest
from gcp_storage_emulator.server import create_server
from gcsfs.extended_gcsfs import BucketLayout, ExtendedGcsFileSystem

from tests.support.errors import refused
from tests.support.state import faults
from tests.support.state.stored import Group, on_threads
from tfdist.state.checkpoint_reader import newest
from tfdist.state.checkpoint_writer import CheckpointWriter
from tfdist.state.storage import Bucket, storage_at, StorageError

PORT = 9023
# aiohttp's advice to gcsfs, which Python hides by default.
pytestmark = pytest.mark.filterwarnings("ignore:Sending a large body:ResourceWarning")


async def bucket_layout(files, bucket):
    """Replaces a call of the gRPC control API, which the emulator lacks."""
    return mock.Mock(is_zonal=True) if bucket == "zonal" else BucketLayout.UNKNOWN


@pytest.fixture(scope="module", autouse=True)
def emulator():
    interfaces = [name for _, name in socket.if_nameindex()]
    assert interfaces == ["lo"], "run this under tests/system/loopback_only.sh"
    options = {"token": "anon", "endpoint_url": f"http://127.0.0.1:{PORT}"}
    server = create_server("127.0.0.1", PORT, in_memory=True, default_bucket="runs")
    # It serves one request at a time, and would drop those beyond a backlog of 5.
    with mock.patch("http.server.HTTPServer.request_queue_size", 64):
        server.start()
    with (
        mock.patch.dict(os.environ, no_proxy="127.0.0.1"),
        mock.patch.dict(fsspec.config.conf, gs=options, gcs=options),
        mock.patch.object(ExtendedGcsFileSystem, "_get_bucket_layout", bucket_layout),
        mock.patch.object(Bucket, "delays_s", ()),
    ):
        yield
    server.stop()


def test_fit_resumes(tmp_path):
    from tests.support.callbacks.checkpoint_and_resume import assert_same_weights, run

    run("gs://runs/fit", 1)
    resumed, history = run("gs://runs/fit", 3)
    assert history.epoch == [1, 2]
    assert_same_weights(resumed, run(tmp_path, 3)[0])
    assert storage_at("gs://runs/fit").names() == {"epoch-000002.tfdist", "epoch-000003.tfdist"}


@pytest.mark.parametrize("part_bytes", [2**24, 5 * 2**20, 2**17], ids=["1 part", "2", "46"])
def test_three_ranks_read_what_two_wrote(part_bytes, monkeypatch):
    monkeypatch.setattr(Bucket, "request_bytes", part_bytes)
    url = f"gs://runs/{part_bytes}"
    for epoch in (1, 2):
        faults.assert_recovers(url, epoch)
    for values in on_threads(3, lambda group: newest(storage_at(url), group)[1].whole("v1")):
        np.testing.assert_array_equal(values, faults.values(2))


def test_a_failed_upload_keeps_the_old_object_and_leaves_no_parts(monkeypatch):
    def fail(file):
        file.write(bytes(2000))
        raise PermissionError

    monkeypatch.setattr(Bucket, "request_bytes", 100)
    bucket = storage_at("gs://runs/failed")
    bucket.write("file", lambda file: file.write(b"\r" * 250))
    with pytest.raises(StorageError):
        bucket.write("file", fail)
    assert bucket.sizes() == {"file": 250}


@pytest.mark.parametrize(("bucket", "cause"), [("rnus", "NotFound"), ("zonal", "A zonal bucket")])
def test_a_misspelt_or_zonal_bucket_is_refused_at_the_start(bucket, cause):
    with refused(StorageError, directory=f"gs://{bucket}/run") as caught:
        CheckpointWriter(storage_at(f"gs://{bucket}/run"), Group(), 1).check_writable()
    caught.match(cause)
