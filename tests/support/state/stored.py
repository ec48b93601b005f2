"""Writes and reads checkpoints without TensorFlow; ranks are threads."""

import io
import json
import os
import threading
import zipfile
import zlib
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from tfdist.state.checkpoint_file import committed, Shard
from tfdist.state.checkpoint_reader import newest
from tfdist.state.checkpoint_writer import CheckpointWriter
from tfdist.state.position import TrainingPosition
from tfdist.state.storage import storage_at


class Group:
    """The host collectives of a process group."""

    def __init__(self, rank=0, barrier=None, slots=None):
        self._barrier = barrier or threading.Barrier(1)
        self._slots = slots or [None]
        self.rank, self.size, self._thread = rank, len(self._slots), threading.current_thread()

    def _gather(self, value, purpose):
        assert threading.current_thread() is self._thread
        self._slots[self.rank] = (purpose, value)
        self._barrier.wait(60)
        purposes, values = zip(*self._slots, strict=True)
        self._barrier.wait(60)
        assert len(set(purposes)) == 1, purposes
        return values

    def barrier(self, purpose, value=0):
        return sum(self._gather(value, purpose()))

    def all_gather_stacked(self, array, purpose=""):
        return np.stack(self._gather(array, purpose))

    def broadcast_array(self, array, root=0):
        return self._gather(array, (array.shape, array.dtype, root))[root].copy()

    def send_to_chief(self, array, source):
        arrays = self._gather(array, (array.shape, array.dtype, source))
        return array if self.rank else arrays[source].copy()

    def broadcast_bytes(self, message):
        return self._gather(message, "bytes")[0]


def on_threads(size, function):
    """What a function of a group returns on each rank."""
    barrier = threading.Barrier(size)
    slots = [None] * size
    with ThreadPoolExecutor(size) as pool:
        return list(pool.map(lambda rank: function(Group(rank, barrier, slots)), range(size)))


def at_epoch(epoch):
    return {"place": TrainingPosition(epoch, 0, 0, 0)._asdict(), "model": [], "callbacks": []}


def checksums_of(state, frozen):
    """Returns what `CheckpointWriter.prepare` needs to treat some arrays as frozen."""
    return lambda: {name: zlib.crc32(state[name].flat()) for name in frozen}


def save(folder, about, arrays, group=None, keep=2, frozen=(), **options):
    """Saves as a run that has just resumed, if there are `frozen` arrays."""
    group = group or Group()
    writer = CheckpointWriter(storage_at(folder), group, keep, **options)
    if frozen and (latest := newest(storage_at(folder), group)):
        writer.continue_from(latest[1].about)
    state = {
        name: array if isinstance(array, Shard) else Shard.whole(array)
        for name, array in arrays.items()
    }
    writer.prepare(state, about, checksums_of(state, frozen))
    writer.start()
    return writer.wait()


def load(folder):
    """The metadata and whole arrays of the newest checkpoint; None if there is none."""
    latest = newest(storage_at(folder), Group())
    return latest and (latest[1].about, {name: latest[1].whole(name) for name in latest[1].shapes})


def files(folder):
    return [folder / name for name in committed(os.listdir(folder))]


def pack(about, arrays):
    """A file as 1.0.0 wrote it."""
    np.savez(
        buffer := io.BytesIO(),
        **arrays,
        __about__=np.frombuffer(json.dumps(about).encode(), np.uint8),
    )
    return buffer.getvalue()


def flip_a_bit(path):
    """Damages the last byte of a file's first block."""
    data = bytearray(path.read_bytes())
    with zipfile.ZipFile(path) as archive:
        first = archive.infolist()[0]
    data[len(first.FileHeader()) + first.file_size - 1] ^= 1
    path.write_bytes(data)
