"""Records steps with TensorFlow's profiler, and sums their times by operation."""

import collections
import pathlib
import re
import statistics
import tempfile
import time

import keras
import tensorflow as tf
from tensorflow.tsl.profiler.protobuf import xplane_pb2

EPOCHS = 8
SHOWN = 10


class Profile(keras.callbacks.Callback):
    """Times each epoch, and profiles one."""

    def __init__(self, folder: str, epoch: int = EPOCHS):
        super().__init__()
        self.epochs_s = []
        self.cpu_s = []
        self._folder = folder
        self._epoch = epoch

    def on_epoch_begin(self, epoch, logs=None):
        """Starts the clock."""
        if epoch == self._epoch:
            tf.profiler.experimental.start(self._folder)
        self._start_s = time.perf_counter()
        self._start_cpu_s = time.process_time()

    def on_epoch_end(self, epoch, logs=None):
        """Stops it."""
        self.epochs_s.append(time.perf_counter() - self._start_s)
        self.cpu_s.append(time.process_time() - self._start_cpu_s)
        if epoch == self._epoch:
            tf.profiler.experimental.stop()
            (self.trace,) = read_traces(self._folder)

    def summary(self, steps: int) -> dict[str, object]:
        """Milliseconds a step: on the clock, of this process's CPU time, and by operation.

        An epoch has `steps`.
        """
        _, *plain_ms, profiled_ms = (round(1000 * epoch_s / steps, 1) for epoch_s in self.epochs_s)
        cpu_ms = round(1000 * statistics.median(self.cpu_s[1:-1]) / steps, 1)
        threads = {
            thread: {
                operation: round(ms / steps, 2)
                for operation, ms in [("all", times.total()), *times.most_common(SHOWN)]
            }
            for thread, times in self_times_ms(self.trace).items()
        }
        return {
            "step_ms": statistics.median(plain_ms),
            "cpu_ms": cpu_ms,
            "profiled_step_ms": profiled_ms,
            **threads,
        }


def read_traces(folder: str) -> list[xplane_pb2.XSpace]:
    paths = pathlib.Path(folder).rglob("*.xplane.pb")
    return [xplane_pb2.XSpace.FromString(path.read_bytes()) for path in paths]


def self_times_ms(trace: xplane_pb2.XSpace) -> dict[str, collections.Counter]:
    """By kind of thread and of operation.

    Python calls keep their names, which tell the barrier from the all-reduce.
    """
    durations = collections.defaultdict(collections.Counter)
    for plane in trace.planes:
        for line in plane.lines:
            times = durations[re.sub(r"[/_]?-?\d+", "", line.name)]
            callers = []
            for event in sorted(
                line.events, key=lambda event: (event.offset_ps, -event.duration_ps)
            ):
                name = plane.event_metadata[event.metadata_id].name
                name = re.sub(r"[._]\d+", "", name.rpartition("/" if "PyFunc" in name else ":")[2])
                callers = [
                    (end_ps, caller)
                    for end_ps, caller in callers
                    if end_ps >= event.offset_ps + event.duration_ps
                ]
                times[name] += event.duration_ps / 1e9
                if callers:
                    times[callers[-1][1]] -= event.duration_ps / 1e9
                callers.append((event.offset_ps + event.duration_ps, name))
    return durations


def profile_fit(
    model: keras.Model, steps: int, *data: object, epochs: int = EPOCHS
) -> dict[str, object]:
    with tempfile.TemporaryDirectory() as folder:
        recorded = Profile(folder, epochs)
        model.fit(*data, epochs=epochs + 1, shuffle=False, verbose=0, callbacks=[recorded])
    return recorded.summary(steps)
