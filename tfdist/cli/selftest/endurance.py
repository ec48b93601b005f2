"""Trains a tiny model for many epochs, and checks that no rank accumulates resources."""

import functools
import itertools
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist.callbacks import CheckpointAndResume, PolynomialDecay
from tfdist.cli.selftest.growth import Growth, measure_growth, MIN_EPOCHS
from tfdist.cli.selftest.resources import can_count, count_resources, counting
from tfdist.cli.selftest.results import Result
from tfdist.cli.selftest.speed import has_slow_gpus
from tfdist.data.datasets.iterator import are_gpus
from tfdist.strategy.hierarchical import HierarchicalStrategy

MAX_ERROR = 0.25
"""The squared error of a model that has learned, relative to that of predicting zeros."""

_NAME = "endurance"
_FEATURES = 4
_OUTPUTS = 2


class Length(NamedTuple):
    """The length of a training."""

    epochs: int
    steps_per_epoch: int


FULL = Length(25, 200)
SHORT = Length(MIN_EPOCHS, 4)


class Outcome(NamedTuple):
    """A rank's resource counts after each epoch, and the relative error of its last prediction."""

    samples: list[dict[str, int]]
    error: float


def check(strategy: HierarchicalStrategy) -> Iterator[Result]:
    """Checks that the model learns, and that the counts of every rank stay level.

    This is a collective: every rank must call it and exhaust the iterator.
    """
    group = strategy.extended.group
    if not group.all_gather_stacked(np.array(can_count(), np.int64)).all():
        yield Result(_NAME, "skipped", "the counts are read from Linux's /proc")
        return
    gpus = strategy.devices if are_gpus(strategy.devices) else ()
    length = FULL if gpus and not has_slow_gpus(strategy) else SHORT
    if length != FULL:
        yield Result(_NAME, "skipped", "the full length, which needs fast GPUs")
    if gpus:
        yield Result(
            _NAME,
            "skipped",
            "CUDA streams and events, NCCL communicators, and GPU memory outside TensorFlow's "
            "allocator, which a process cannot count",
        )
    with strategy.scope():
        model = build_model()
        model.compile(keras.optimizers.SGD(0.1), "mse")
    with tempfile.TemporaryDirectory(prefix="tfdist-selftest-") as own_folder:
        folder = strategy.broadcast_object(own_folder)
        outcome = train(model, length, folder, functools.partial(count_resources, gpus))
    growths = measure_growth(outcome.samples, length.steps_per_epoch)
    counts = group.all_gather_stacked(np.array([growth[1:] for growth in growths], np.int64))
    by_rank = [
        [Growth(growth.resource, *row) for growth, row in zip(growths, rows, strict=True)]
        for rows in counts.tolist()
    ]
    error = float(group.all_gather_stacked(np.array(outcome.error)).max())
    yield _judge(by_rank, error, length.epochs * length.steps_per_epoch)


def build_model() -> keras.Model:
    """Returns the model for `train`, not yet compiled."""
    initializer = keras.initializers.GlorotUniform
    return keras.Sequential(
        [
            keras.Input((_FEATURES,)),
            keras.layers.Dense(8, "tanh", kernel_initializer=initializer(seed=1)),
            keras.layers.Dense(_OUTPUTS, dtype="float32", kernel_initializer=initializer(seed=2)),
        ]
    )


def train(
    model: keras.Model,
    length: Length,
    folder: str,
    count: Callable[[], dict[str, int]],
    callbacks: Sequence[keras.callbacks.Callback] = (),
    microbatches: int = 1,
) -> Outcome:
    """Trains on batches of three sizes; each epoch validates, saves a checkpoint and predicts.

    Each step has a different learning rate. All epochs run in one call of `fit`, since the end of
    `fit` could release resources that a long job would keep. This is a collective: every rank must
    call it.

    Args:
        model: A compiled model with the inputs and outputs of `build_model`.
        length: How long to train.
        folder: For the checkpoints.
        count: Returns the counts of resources; it is called at the end of each epoch.
        callbacks: Further callbacks of `fit`.
        microbatches: 1, 2 or 4; a pipeline needs batch sizes that are multiples of it.
    """
    batch_size = 4 * model.distribute_strategy.num_replicas_in_sync
    uneven_size = batch_size + microbatches  # it leaves the replicas with unequal shares
    cycle = itertools.cycle((batch_size, batch_size, 2 * batch_size, uneven_size))
    sizes = list(itertools.islice(cycle, length.steps_per_epoch))
    x, y = _samples(uneven_size + batch_size + sum(sizes))
    held_out = slice(sum(sizes), None)
    samples, errors = [], []

    def end_epoch(epoch: int, logs: Mapping[str, float]) -> None:
        predicted = model.predict(x[held_out], batch_size=uneven_size, verbose=0)
        errors.append(np.mean((predicted - y[held_out]) ** 2) / np.mean(y[held_out] ** 2))
        samples.append(count())

    with counting():
        model.fit(
            _batches(x, y, sizes),
            epochs=length.epochs,
            validation_data=(x[held_out], y[held_out]),
            validation_batch_size=uneven_size,
            shuffle=False,
            verbose=0,
            callbacks=[
                CheckpointAndResume(folder),
                PolynomialDecay(length.epochs, power=1),
                keras.callbacks.LambdaCallback(on_epoch_end=end_epoch),
                *callbacks,
            ],
        )
    return Outcome(samples, float(errors[-1]))


def _samples(count: int) -> tuple[np.ndarray, np.ndarray]:
    random = np.random.default_rng(0)
    weights = random.normal(0, 0.5, (_FEATURES, _OUTPUTS))
    x = random.normal(size=(count, _FEATURES))
    return x.astype("float32"), np.tanh(x @ weights).astype("float32")


def _batches(x: np.ndarray, y: np.ndarray, sizes: Sequence[int]) -> tf.data.Dataset:
    ends = np.cumsum(sizes)
    with tf.device("CPU:0"):
        inputs, targets = tf.constant(x), tf.constant(y)
        bounds = tf.data.Dataset.from_tensor_slices((ends - sizes, ends))
        return bounds.map(lambda start, end: (inputs[start:end], targets[start:end]))


def _judge(by_rank: Sequence[Sequence[Growth]], error: float, steps: int) -> Result:
    problems = [
        f"rank {rank}: {growth}, allowed: {growth.allowed:,} more"
        for rank, growths in enumerate(by_rank)
        for growth in growths
        if not growth.is_level
    ]
    if not error <= MAX_ERROR:  # also NaN
        problems.append(f"the model has not learned: its relative error is {error:.2f}")
    if problems:
        return Result(_NAME, "failed", f"in {steps:,} steps, {'; '.join(problems)}")
    counts = ", ".join(map(str, by_rank[0]))
    return Result(_NAME, "passed", f"all ranks are level over {steps:,} steps; rank 0: {counts}")
