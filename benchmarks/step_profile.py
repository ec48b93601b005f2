"""Where does the time of a step go?

    tfdist run -np 2 python benchmarks/step_profile.py          about 2 minutes

Trains models of `scaling.py` with one thread a rank, and records an epoch by TensorFlow's profiler.
Prints, for each kind of thread of rank 0, the operations that took longest, in milliseconds a step
without what they called. Waiting counts as time.
"""

import argparse
import collections
import pathlib
import pprint
import re
import statistics
import tempfile
import time

import common
import keras
import tensorflow as tf
from scaling_sides import keras_models, workloads
from tensorflow.tsl.profiler.protobuf import xplane_pb2

import tfdist

# Each column has a model, and whether it is compiled.
COLUMNS = {"MLP": ("mlp", False), "MLP, XLA": ("mlp", True), "ViT, XLA": ("vit", True)}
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
            self.trace = xplane_pb2.XSpace.FromString(
                next(pathlib.Path(self._folder).rglob("*.xplane.pb")).read_bytes()
            )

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


def profile(name: str, *, jit_compile: bool) -> dict[str, object]:
    workload = workloads.WORKLOADS[name]
    steps = 60 if workload.inputs == "vectors" else 4
    model = keras_models.build(name)
    model.compile(keras_models.adam(), keras_models.loss_function(), jit_compile=jit_compile)
    x, y = keras_models.as_x_y(workloads.samples(name, steps=steps))
    return profile_fit(model, steps, x, y, workload.batch_size)


def profile_fit(
    model: keras.Model, steps: int, *data: object, epochs: int = EPOCHS
) -> dict[str, object]:
    with tempfile.TemporaryDirectory() as folder:
        recorded = Profile(folder, epochs)
        model.fit(*data, epochs=epochs + 1, shuffle=False, verbose=0, callbacks=[recorded])
    return recorded.summary(steps)


def main() -> None:
    parser = argparse.ArgumentParser(description="Profiles the steps of `fit`.")
    parser.add_argument(
        "--models",
        nargs="+",
        choices=workloads.WORKLOADS,
        help="only these; nothing is written then",
    )
    parser.add_argument("--no-xla", action="store_true", help="do not compile the --models")
    options = parser.parse_args()
    tf.config.threading.set_intra_op_parallelism_threads(1)
    tf.config.threading.set_inter_op_parallelism_threads(1)
    strategy = tfdist.distribute()
    columns = {name: (name, not options.no_xla) for name in options.models or ()} or COLUMNS
    profiles = {title: profile(name, jit_compile=jit) for title, (name, jit) in columns.items()}
    if strategy.is_chief:
        pprint.pp(profiles)
        if not options.models:
            common.write("step_profile", {"found": profiles}, threads="one for each rank")


if __name__ == "__main__":
    main()
