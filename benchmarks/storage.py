"""Checkpoints at scale: the pause for metadata on many ranks, and transfers to and from S3.

    python benchmarks/storage.py             both parts; ROUNDS=7 sets the repetitions
    python benchmarks/storage.py metadata    rank 0 of a simulated job saves a sharded 7B model
    python benchmarks/storage.py s3          400 MB with 30 ms per request; needs s3fs

Neither uses TensorFlow. `metadata` leaves out the network, the probe and the copy of the values,
and `state_dict`, which reads the variables and all-gathers the random states.
`s3` times a save from the snapshot to the commit, and a resume from the listing until each array
has been verified and read. s3fs copies a local file of that size with its default concurrency.
moto would take longer than either client, so a minimal server runs in a process of its own.
"""

import collections
import contextlib
import http.server
import json
import multiprocessing
import os
import pathlib
import statistics
import sys
import tempfile
import time
import urllib.parse
from collections.abc import Callable, Iterator
from unittest import mock

import common
import numpy as np
import psutil

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent))

from tests.support.state.faults import s3_environ
from tests.support.state.stored import at_epoch, Group, save
from tfdist.state import checkpoint_writer
from tfdist.state.checkpoint_file import Shard
from tfdist.state.checkpoint_reader import newest
from tfdist.state.storage import storage_at

ROUNDS = int(os.environ.get("ROUNDS", "7"))
LATENCY_S = 0.03
# The matrices of Llama 7B, and Adam's two moments of each.
LENGTHS_7B = ([4096 * 4096] * 128 + [4096 * 11008] * 96 + [32000 * 4096] * 2) * 3
LENGTHS_400_MB = [1054 * 1054, 1054] * 90


def main() -> None:
    parts = {
        "metadata": lambda: {ranks: time_metadata(ranks) for ranks in (128, 1024)},
        "s3": time_s3,
    }
    path = common.RESULTS / "storage.json"
    before = json.loads(path.read_text()) if path.exists() else {}
    results = {name: before[name] for name in parts if name in before}
    for name in sys.argv[1:] or parts:
        results[name] = parts[name]()
        print(json.dumps(results[name]))
    common.write("storage", results)


def seconds_of(function: Callable[..., object], *arguments: object) -> float:
    start_s = time.perf_counter()
    function(*arguments)
    return time.perf_counter() - start_s


def summarize(times: dict[str, list[float]]) -> dict:
    """Returns the median and the range of each series."""
    summary = {}
    for name, series in times.items():
        rounded = [round(seconds, 3) for seconds in series]
        summary[name] = {
            "median": statistics.median(rounded),
            "range": [min(rounded), max(rounded)],
        }
    return summary


class SimulatedGroup(Group):
    """Rank 0, which does the most, of a job that shards all arrays evenly."""

    def __init__(self, size: int) -> None:
        super().__init__()
        self.size = size

    def all_gather_stacked(self, array: np.ndarray, purpose: str = "") -> np.ndarray:
        if purpose.startswith("save"):
            return array + np.arange(self.size).reshape(-1, 1, 1) * array[:, 1:]
        return np.stack([array] * self.size)


def time_metadata(ranks: int) -> dict:
    state = {}
    for index, length in enumerate(LENGTHS_7B):
        values = np.broadcast_to(np.float32(0), length // ranks)
        state[f"v{index}"] = Shard(values, (length,), range(len(values)))

    def pause(writer: checkpoint_writer.CheckpointWriter) -> None:
        writer.wait()
        writer.prepare(dict(state), at_epoch(1))

    times = collections.defaultdict(list)
    dtypes = dict.fromkeys(state, "<f4")
    no_copy = contextlib.nullcontext(np.asarray)
    with mock.patch.object(checkpoint_writer, "_copying", return_value=no_copy):
        for _ in range(ROUNDS):
            writer = checkpoint_writer.CheckpointWriter(mock.Mock(), SimulatedGroup(ranks), 2)
            for turn in ("first", "later"):
                times[f"{turn}_pause_s"].append(seconds_of(pause, writer))
                background_s = seconds_of(writer._layout.describe, '{"format": 4}', dtypes)
                times[f"{turn}_background_s"].append(background_s)
                writer.close()
    return summarize(times)


class S3Handler(http.server.BaseHTTPRequestHandler):
    """Serves one bucket from memory. It computes no checksums, and never joins or copies parts."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, *arguments: object) -> None:
        pass

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # s3fs drops its first GET
            super().handle()

    def parse_request(self) -> bool:
        if not super().parse_request():
            return False
        url = urllib.parse.urlsplit(self.path)
        self.key = url.path.removeprefix("/runs").lstrip("/")
        self.query = dict(urllib.parse.parse_qsl(url.query, keep_blank_values=True))
        self.body = np.empty(int(self.headers.get("Content-Length", 0)), np.uint8).data
        self.rfile.readinto(self.body)
        time.sleep(LATENCY_S)
        return True

    def respond(self, *pieces: bytes | memoryview, status: int = 200) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(sum(map(len, pieces))))
        self.send_header("ETag", '"0"')
        self.end_headers()
        for piece in pieces:
            self.wfile.write(piece)

    def do_PUT(self) -> None:
        if "partNumber" in self.query:
            self.server.uploads[self.key][int(self.query["partNumber"])] = self.body
        else:
            self.server.objects[self.key] = [self.body]
        self.respond()

    def do_POST(self) -> None:
        if "uploads" in self.query:
            self.server.uploads[self.key] = {}
        else:
            parts = self.server.uploads.pop(self.key)
            self.server.objects[self.key] = [parts[number] for number in sorted(parts)]
        self.respond(b"<Result><UploadId>1</UploadId></Result>")

    def do_DELETE(self) -> None:
        del self.server.objects[self.key]
        self.respond(status=204)

    def do_GET(self) -> None:
        if not self.key:
            self.list_objects()
            return
        first, last = self.headers.get("Range", "0-").removeprefix("bytes=").split("-")
        start = int(first)
        stop = int(last) + 1 if last else sys.maxsize
        pieces = []
        for part in self.server.objects[self.key]:
            pieces.append(part[max(0, start) : max(0, stop)])
            start -= len(part)
            stop -= len(part)
        self.respond(*filter(len, pieces))

    def list_objects(self) -> None:
        entries = ""
        for key, parts in self.server.objects.items():
            if key.startswith(self.query["prefix"]):
                size = sum(map(len, parts))
                entries += f"<Contents><Key>{key}</Key><Size>{size}</Size></Contents>"
        self.respond(f"<ListBucketResult>{entries}</ListBucketResult>".encode())


class S3Server(http.server.ThreadingHTTPServer):
    """Holds the parts of objects and of unfinished uploads, by key."""

    request_queue_size = 64

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), S3Handler)
        self.objects = {}
        self.uploads = {}


@contextlib.contextmanager
def s3_server() -> Iterator[psutil.Process]:
    """Runs the server, and points S3 clients at it."""
    with S3Server() as server:
        process = multiprocessing.get_context("fork").Process(target=server.serve_forever)
        process.start()
        environ = s3_environ() | {"AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}"}
        try:
            with mock.patch.dict(os.environ, environ, clear=True):
                yield psutil.Process(process.pid)
        finally:
            process.kill()
            process.join()


def resume(url: str) -> None:
    _, checkpoint = newest(storage_at(url), Group())
    for name in checkpoint.shapes:
        checkpoint.whole(name)


def time_s3() -> dict:
    import s3fs

    times = collections.defaultdict(list)
    with s3_server() as server, tempfile.TemporaryDirectory() as folder:
        random = np.random.default_rng(0)
        state = {}
        for index, length in enumerate(LENGTHS_400_MB):
            values = random.random(length, np.float32)
            state[f"v{index}"] = Shard.whole(values)._replace(must_be_finite=True)
        save(folder, at_epoch(1), state)
        (source,) = pathlib.Path(folder).iterdir()
        files = s3fs.S3FileSystem()
        cases = {
            "save": lambda: save("s3://runs/ours", at_epoch(1), state),
            "s3fs_put": lambda: files.put_file(str(source), "runs/copy"),
            "resume": lambda: resume("s3://runs/ours"),
            "s3fs_get": lambda: files.get_file("runs/copy", f"{folder}/copy"),
        }
        for _ in range(ROUNDS + 1):
            for name, case in cases.items():
                server_s = sum(server.cpu_times()[:2])
                client_s = time.process_time()
                times[f"{name}_s"].append(seconds_of(case))
                times[f"{name}_client_cpu_s"].append(time.process_time() - client_s)
                times[f"{name}_server_cpu_s"].append(sum(server.cpu_times()[:2]) - server_s)
            os.remove(f"{folder}/copy")
    # The first round creates the clients.
    return summarize({name: series[1:] for name, series in times.items()})


if __name__ == "__main__":
    main()
