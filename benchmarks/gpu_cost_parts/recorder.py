"""The callback that measures one rank's training, and sends the figures to its `Job`."""

import math
import os
import statistics
import time
from collections.abc import Generator, Iterator
from multiprocessing.connection import Connection

import keras
import tensorflow as tf

from gpu_cost_parts import hlo, programs
from gpu_cost_parts.cases import ALL_REDUCE_SHARE, Case, Durations, KERNELS_MS, SIDES
from tests.gpu.emulator import control
from tests.gpu.emulator.trace import Event, read_trace

_COUNTED_STEPS = 5
_TIMED_STEPS = 5
_PRODUCTS = ("convolution", "gemm")
_Figures = dict[str, float]


class Recorder(keras.callbacks.Callback):
    """Measures the first epoch, and stops training after one step of the second.

    The measurements are generators, in which each `yield` lets one step run.
    """

    def __init__(self, case: Case, rank: int, job: Connection) -> None:
        super().__init__()
        # Also the first step, one to warm up, the traced one and the last.
        self.steps_per_epoch = _COUNTED_STEPS + (_TIMED_STEPS + 2) * case.num_turns + 4
        self._case = case
        self._rank = rank
        self._job = job
        self._side = SIDES[case.side]
        self._devices = [f"GPU:{index}" for index in range(self._side.gpus_per_process)]
        self._start_cpu_s = time.process_time()
        self._bytes_to_host_after_step = 0
        self._measurements = self._measure()

    def on_train_batch_begin(self, batch: int, logs: _Figures | None = None) -> None:
        next(self._measurements)
        control.assume_finite(True)

    def on_train_batch_end(self, batch: int, logs: _Figures | None = None) -> None:
        # Since this method exists, Keras waits for the logs of each step.
        control.assume_finite(False)
        self._bytes_to_host_after_step = self._bytes_to_host()

    def _measure(self) -> Iterator[None]:
        yield
        figures = {"first_step_cpu_s": time.process_time() - self._start_cpu_s}
        yield
        figures["startup_peak_bytes"] = self._peak_bytes()
        figures["gradient_bytes"] = sum(
            math.prod(weight.shape) * tf.as_dtype(weight.dtype).size
            for weight in self.model.trainable_weights
        )
        figures |= yield from self._count_steps()
        self._set_durations(figures, Durations(max(KERNELS_MS)))
        figures |= yield from self._trace_step()
        self._job.send(figures)

        for turn in range(self._case.num_turns):
            self._set_durations(figures, self._job.recv())
            yield  # untimed, since the ranks wake up at different times
            times = yield from _time_steps()
            if self._side.hosts > 1:
                times |= yield from self._trace_network(turn)
            else:
                yield
            self._job.send(times)
        control.set_durations(0, 0)

        self._job.recv()  # the end of the epoch must not disturb another job's turn
        yield
        self._job.send(self._bytes_to_host() - self._bytes_to_host_after_step)
        self.model.stop_training = True
        yield

    def _count_steps(self) -> Generator[None, None, _Figures]:
        """Returns medians, since a prefetched batch may count towards any step."""
        for device in self._devices:
            tf.config.experimental.reset_memory_stats(device)
        steps = []
        for _ in range(_COUNTED_STEPS):
            before = self._counters()
            yield
            steps.append(list(map(control.Counters.since, self._counters(), before)))
        figures: _Figures = {"peak_bytes": self._peak_bytes()}
        for name in control.Counters._fields:
            busiest = [max(getattr(gpu, name) for gpu in step) for step in steps]
            figures[name] = statistics.median(busiest)
        return figures

    def _set_durations(self, figures: _Figures, durations: Durations) -> None:
        within_ms = ALL_REDUCE_SHARE * durations.kernels_ms
        if self._side.hosts > 1:
            within_ms = self._case.within_hosts_ms
        size = figures["gradient_bytes"]
        control.set_durations(
            durations.kernels_ms / 1000 / figures["flops"],
            within_ms / 1000 / size,
            durations.network_ms / 1000 / size,
        )

    def _trace_network(self, turn: int) -> Generator[None, None, _Figures]:
        """Returns the bytes that this rank sends to other hosts, and the part that is late."""
        folder = self._case.folder / f"turn-{turn}"
        os.environ["MOCKGPU_TRACE"] = str(folder)
        yield
        os.environ["MOCKGPU_TRACE"] = ""
        return _network_bytes(read_trace(folder / f"{os.getpid()}.trace"))

    def _trace_step(self) -> Generator[None, None, _Figures]:
        if self._rank != 0 or self._side.uses_keras_2 or self._side.is_restart:
            yield
            return {}
        folder = self._case.folder
        programs.start_recording(folder)
        os.environ["MOCKGPU_TRACE"] = str(folder)
        yield
        os.environ["MOCKGPU_TRACE"] = ""
        runs = programs.stop_recording(folder)
        sizes = {path: hlo.moved_bytes(path.read_text()) for path in set(runs)}
        lines = [f"{sizes[path]} {path.name}\n" for path in runs]
        (folder / "programs.txt").write_text("".join(lines))
        return {
            "kernel_bytes": sum(sizes[path] for path in runs) // len(self._devices),
            "programs": len(runs) / len(self._devices),
            "compilations": len(programs.compiled(folder)),
        }

    def _counters(self) -> list[control.Counters]:
        """Those of other ranks' GPUs are zero."""
        return [control.counters(device) for device in range(self._side.gpus)]

    def _bytes_to_host(self) -> int:
        return sum(gpu.bytes_to_host for gpu in self._counters())

    def _peak_bytes(self) -> int:
        return max(tf.config.experimental.get_memory_info(name)["peak"] for name in self._devices)


def _time_steps() -> Generator[None, None, _Figures]:
    """Returns the median wall time of some steps, and the mean CPU time of all threads."""
    start_cpu_s = time.process_time()
    steps_s = []
    for _ in range(_TIMED_STEPS):
        start_s = time.perf_counter()
        yield
        steps_s.append(time.perf_counter() - start_s)
    cpu_s = (time.process_time() - start_cpu_s) / _TIMED_STEPS
    return {"step_ms": 1000 * statistics.median(steps_s), "cpu_ms": 1000 * cpu_s}


def _network_bytes(step: list[Event]) -> _Figures:
    """Counts as late what waits for the last product of the backward pass."""
    last_product = max(event.last_kernel for event in step if event.detail in _PRODUCTS)
    calls = [event for event in step if event.kind == "network"]
    return {
        "network_bytes": sum(call.size for call in calls),
        "late_network_bytes": sum(call.size for call in calls if call.last_kernel >= last_product),
    }
