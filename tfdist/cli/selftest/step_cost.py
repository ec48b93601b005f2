"""Measures the time and GPU memory of a step of `fit` with Keras's defaults, beside plain Keras."""

import contextlib
import gc
import math
import os
import statistics
import time
from collections.abc import Iterator, Mapping, Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.cli.selftest.models import FULL_SIZE, SMALL, Workload
from tfdist.cli.selftest.results import Result
from tfdist.cli.selftest.speed import has_slow_gpus
from tfdist.cluster.platforms import INDEPENDENT
from tfdist.data.datasets.iterator import are_gpus
from tfdist.step.context import JitInfo
from tfdist.strategy.hierarchical import HierarchicalStrategy
from tfdist.xla.fallback import failed_segments

_WARMUP_STEPS = 2  # these compile, autotune and start the input pipeline


def measure(name: str, job: HierarchicalStrategy) -> Iterator[Result]:
    """Trains a model in plain Keras and on all replicas, at equal batches per replica.

    This is a collective: every rank must call it and exhaust the iterator.
    """
    gpus = job.devices if are_gpus(job.devices) else ()
    if gpus and not has_slow_gpus(job):
        workload, rounds, steps = FULL_SIZE[name], 5, 20
    else:
        workload, rounds, steps = SMALL[name], 2, 2
        yield Result(name, "skipped", "the full-size model, which needs fast GPUs")
    policy = "mixed_float16" if gpus else "float32"
    group = job.extended.group
    plain_s, distributed_s = [], []
    num_failed_segments = len(failed_segments)
    with _precision(policy):
        with _independent():
            plain = Training(workload, tf.distribute.get_strategy(), gpus[:1], steps)
        distributed = Training(workload, job, gpus, steps)
        # Alternate, since a GPU slows down as it heats up.
        for _ in range(rounds):
            with _independent():
                plain_s.append(plain.time_step())
            distributed_s.append(distributed.time_step())
    peak_bytes = int(group.all_gather_stacked(np.array(distributed.peak_bytes, np.int64)).max())

    yield Result(
        name,
        "measured",
        f"{plain.model.count_params():,} weights, {policy}, {workload.batch_size} samples per "
        "replica",
    )
    cost = _describe(plain_s, plain.peak_bytes, is_compiled=bool(plain.model.jit_compile))
    yield Result(name, "measured", f"plain Keras: {cost}")
    # `jit_compile` stays true when the step, or a part of it, falls back to running uncompiled.
    has_fallen_back = (
        JitInfo(distributed.model).has_fallen_back or len(failed_segments) > num_failed_segments
    )
    is_compiled = bool(distributed.model.jit_compile) and not has_fallen_back
    cost = _describe(distributed_s, peak_bytes, is_compiled=is_compiled)
    yield Result(name, "measured", f"tfdist: {cost}")
    ratios = [own / alone for own, alone in zip(distributed_s, plain_s, strict=True)]
    detail = f"tfdist / plain Keras: step time {_spread(ratios)}"
    if plain.peak_bytes > 0:
        detail += f", peak memory {peak_bytes / plain.peak_bytes:.2f}"
    yield Result(name, "measured", detail)
    if not math.isfinite(distributed.loss):
        yield Result(name, "failed", f"the loss is {distributed.loss}; plain Keras: {plain.loss}")


class Training:
    """Builds a model, and trains it once to compile its step and measure its memory.

    Attributes:
        peak_bytes: The most memory that the model and its steps have held on any of `gpus`; 0
            without GPUs.
        loss: The loss of the latest epoch.
    """

    def __init__(
        self, workload: Workload, strategy: tf.distribute.Strategy, gpus: Sequence[str], steps: int
    ) -> None:
        gc.collect()  # an earlier model that is freed later would lower the result
        other_bytes = _memory_bytes(gpus, "current")
        with strategy.scope():
            self.model = workload.build()
        with tf.device("CPU:0"):
            batch = tf.data.Dataset.from_tensors(workload.batch(strategy.num_replicas_in_sync))
            self._dataset = batch.repeat(_WARMUP_STEPS + steps + 1)
        self._meter = _StepMeter(gpus, steps)
        self.loss = math.nan
        self.time_step()
        self.peak_bytes = int((self._meter.peak_bytes - other_bytes).max(initial=0))

    def time_step(self) -> float:
        """Trains for an epoch, and returns the mean seconds of a step."""
        history = self.model.fit(self._dataset, shuffle=False, verbose=0, callbacks=[self._meter])
        self.loss = history.history["loss"][-1]
        return self._meter.step_s


class _StepMeter(keras.callbacks.Callback):
    """Measures the steps between the warm-up and the last one.

    A hook at the end of a batch would make Keras wait for the GPU in every step.
    """

    def __init__(self, gpus: Sequence[str], steps: int) -> None:
        super().__init__()
        self._gpus = gpus
        self._steps = steps
        self._start_s = math.nan
        self.step_s = math.nan
        self.peak_bytes = np.zeros(len(gpus), np.int64)

    def on_train_batch_begin(self, batch: int, logs: Mapping[str, float] | None = None) -> None:
        if batch == _WARMUP_STEPS:
            self._wait_for_device()
            for gpu in self._gpus:
                tf.config.experimental.reset_memory_stats(gpu)
            self._start_s = time.perf_counter()
        elif batch == _WARMUP_STEPS + self._steps:
            self._wait_for_device()
            self.step_s = (time.perf_counter() - self._start_s) / self._steps
            self.peak_bytes = _memory_bytes(self._gpus, "peak")

    def _wait_for_device(self) -> None:
        self.model.trainable_weights[-1].numpy()


def _memory_bytes(gpus: Sequence[str], key: str) -> np.ndarray:
    return np.array([tf.config.experimental.get_memory_info(gpu)[key] for gpu in gpus], np.int64)


@contextlib.contextmanager
def _precision(policy: str) -> Iterator[None]:
    """Sets a dtype policy, and restores TensorFloat-32, which the other checks turn off."""
    previous = keras.mixed_precision.global_policy()
    had_tf32 = tf.config.experimental.tensor_float_32_execution_enabled()
    keras.mixed_precision.set_global_policy(policy)
    tf.config.experimental.enable_tensor_float_32_execution(True)
    try:
        yield
    finally:
        keras.mixed_precision.set_global_policy(previous)
        tf.config.experimental.enable_tensor_float_32_execution(had_tf32)


@contextlib.contextmanager
def _independent() -> Iterator[None]:
    """Lets a rank train without a strategy; a local strategy would run tfdist's step."""
    previous = os.environ.get(INDEPENDENT)
    os.environ[INDEPENDENT] = "1"
    try:
        yield
    finally:
        if previous is None:
            del os.environ[INDEPENDENT]
        else:
            os.environ[INDEPENDENT] = previous


def _describe(times_s: Sequence[float], peak_bytes: int, *, is_compiled: bool) -> str:
    text = f"{_spread([1e3 * time_s for time_s in times_s])} ms per step"
    text += " with XLA" if is_compiled else " without XLA"
    return f"{text}, peak memory {peak_bytes / 2**20:.2f} MiB" if peak_bytes else text


def _spread(values: Sequence[float]) -> str:
    return f"{statistics.median(values):.2f} ({min(values):.2f} to {max(values):.2f})"
