"""Measures the all-reduce by size, and the scaling of `fit`."""

import statistics
import time
from collections.abc import Callable, Iterator

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.cli.selftest.equality import one_device
from tfdist.cli.selftest.results import Result
from tfdist.data.datasets.iterator import are_gpus
from tfdist.strategy.hierarchical import HierarchicalStrategy

_ROUNDS = 7
_STEPS = 10
_LAYERS = 4
_SIZES_BYTES = (2**12, 2**16, 2**20, 2**24, 2**27)
# Four million additions take a GPU under a millisecond, and the emulator tens of them at best.
_PROBE_ELEMENTS = 2**22
_SLOW_GPU_S = 0.01


def has_slow_gpus(strategy: HierarchicalStrategy) -> bool:
    """Returns whether the usual sizes would take hours on any rank's GPU, as under emulation.

    This is a collective: every rank must call it.
    """
    if not are_gpus(strategy.devices):
        return False
    times_s = []
    with tf.device(strategy.devices[0]):
        values = tf.ones([_PROBE_ELEMENTS])
        for _ in range(3):  # the first loads the kernels
            start_s = time.perf_counter()
            (values + values)[0].numpy()
            times_s.append(time.perf_counter() - start_s)
    is_slow = np.array(min(times_s) > _SLOW_GPU_S, np.int64)
    return bool(strategy.extended.group.all_gather_stacked(is_slow).any())


def time_all_reduce(
    strategy: HierarchicalStrategy, size_bytes: int, repeats: int
) -> tuple[list[float], bool]:
    """Times all-reduces over all replicas; returns the seconds, and whether the sum is right.

    This is a collective: every rank must call it.
    """
    group = strategy.extended.group
    first = strategy.rank * len(strategy.devices)
    values = []
    for number, device in enumerate(strategy.devices, first + 1):
        with tf.device(device):
            values.append(tf.fill([size_bytes // 4], float(number)))

    def all_reduce(copies: list[tf.Tensor]) -> tf.Tensor:
        placed = []
        for device, copy in zip(strategy.devices, copies, strict=True):
            with tf.device(device):
                placed.append(tf.identity(copy))
        return group.all_reduce([placed])[0]

    traced = tf.function(all_reduce, autograph=False)
    count = strategy.topology.num_replicas
    times_s = []
    is_right = bool((traced(values).numpy() == count * (count + 1) / 2).all())
    for _ in range(repeats):
        group.barrier(lambda: "time an all-reduce")
        start_s = time.perf_counter()
        traced(values)[0].numpy()  # waits for the device
        times_s.append(time.perf_counter() - start_s)
    return times_s, bool(group.all_gather_stacked(np.array(is_right, np.int64)).all())


def bandwidth(strategy: HierarchicalStrategy) -> Iterator[Result]:
    """Measures bus bandwidth as NCCL's tests define it: 2 (n - 1) / n * size / time.

    This is a collective: every rank must call it and exhaust the iterator.
    """
    count = strategy.topology.num_replicas
    if count == 1:
        yield Result("bandwidth", "skipped", "there is one device")
        return
    sizes_bytes: tuple[int, ...] = _SIZES_BYTES
    if has_slow_gpus(strategy):
        sizes_bytes = _SIZES_BYTES[:3]
        yield Result(
            "bandwidth", "skipped", "messages above 1 MiB, since a GPU is very slow or emulated"
        )
    for size_bytes in sizes_bytes:
        times_s, is_right = time_all_reduce(strategy, size_bytes, _ROUNDS)
        time_s = statistics.median(times_s)
        spread = f"{1e3 * time_s:.2f} ms ({1e3 * min(times_s):.2f} to {1e3 * max(times_s):.2f})"
        detail = (
            f"{size_bytes // 2**10:>7} KiB in {spread}, bus bandwidth "
            f"{2e-9 * (count - 1) / count * size_bytes / time_s:.3f} GB/s"
        )
        if is_right:
            yield Result("bandwidth", "measured", detail)
        else:
            yield Result("bandwidth", "failed", f"wrong sum of {detail}")


def scaling(strategy: HierarchicalStrategy) -> Iterator[Result]:
    """Measures weak scaling: one device's time over the strategy's, at equal batches per replica.

    This is a collective: every rank must call it and exhaust the iterator.
    """
    if strategy.topology.num_replicas == 1:
        yield Result("scaling", "skipped", "there is one device")
        return
    size = (4096, 1024) if are_gpus(strategy.devices) else (256, 64)
    if has_slow_gpus(strategy):
        size = (16, 4)
    sides = {"one device": _epoch(one_device(strategy), *size), "tfdist": _epoch(strategy, *size)}
    if strategy.size == 1:
        sides["MirroredStrategy"] = _epoch(tf.distribute.MirroredStrategy(strategy.devices), *size)
    times_s = {name: list[float]() for name in sides}
    for _ in range(_ROUNDS + 1):  # the first one traces
        for name, epoch in sides.items():
            times_s[name].append(epoch())
    for name in list(sides)[1:]:
        ratios = [
            alone / own
            for alone, own in zip(times_s["one device"][1:], times_s[name][1:], strict=True)
        ]
        detail = (
            f"{name}: efficiency {statistics.median(ratios):.2f} ({min(ratios):.2f} to "
            f"{max(ratios):.2f})"
        )
        yield Result(
            "scaling",
            "measured",
            f"{detail}, {_LAYERS} dense layers of {size[0]}, {size[1]} samples per replica",
        )
    if strategy.size > 1:
        yield Result(
            "scaling",
            "skipped",
            "MirroredStrategy runs in one process: omit -np and -H to compare with it",
        )


def _epoch(strategy: tf.distribute.Strategy, width: int, batch_size: int) -> Callable[[], float]:
    """Returns a function that trains for one epoch and returns the seconds that it took.

    XLA is off, since MirroredStrategy cannot use it.
    """
    with strategy.scope():
        layers = [keras.Input((16,))]
        layers += [keras.layers.Dense(width, "relu") for _ in range(_LAYERS)]
        layers.append(keras.layers.Dense(1))
        model = keras.Sequential(layers)
        model.compile(keras.optimizers.SGD(1e-3), "mse", jit_compile=False)
    batch_size *= strategy.num_replicas_in_sync
    samples = np.ones((batch_size * _STEPS, 16), "float32")

    def epoch() -> float:
        moments: list[float] = []

        def note(*_: object) -> None:
            moments.append(time.perf_counter())

        timer = keras.callbacks.LambdaCallback(on_epoch_begin=note, on_epoch_end=note)
        model.fit(
            samples,
            samples[:, :1],
            batch_size=batch_size,
            shuffle=False,
            verbose=0,
            callbacks=[timer],
        )
        return moments[1] - moments[0]

    return epoch
