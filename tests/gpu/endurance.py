"""Long trainings on each GPU path, after which every count of every rank must be level."""

import os
import signal
import time
from collections.abc import Callable
from typing import NamedTuple

import keras
import tensorflow as tf
from tensorflow.python.eager import context

from tests.gpu.cases import Case, options
from tests.gpu.emulator import control
from tests.gpu.launch import on_gpus
from tests.gpu.training import distribute
from tests.support.harness import Layout
from tests.support.rank import this_rank
from tfdist.cli.selftest import endurance
from tfdist.cli.selftest.growth import measure_growth
from tfdist.cli.selftest.resources import count_resources

TIMEOUT_S = 1800
TWO_RANKS = Layout(2, 1, "tensorflow")
WIDTH = 64
BUCKET_BYTES = 4 * WIDTH * (WIDTH + 8)


class Path(NamedTuple):
    """A way to train on GPUs. Of `case`, the model and the data do not apply."""

    case: Case
    layout: Layout = TWO_RANKS
    build_model: Callable = endurance.build_model


def build_wide_model():
    """Has two buckets that are large enough to be compressed, and an embedding."""
    initializer = keras.initializers.GlorotUniform
    x = keras.Input((4,))
    is_positive = keras.ops.cast(x[:, 0] > 0, "int32")
    hidden = keras.layers.Dense(WIDTH, kernel_initializer=initializer(seed=0))(x)
    hidden += keras.layers.Embedding(2, WIDTH, embeddings_initializer="zeros")(is_positive)
    for seed in (1, 2):
        hidden = keras.layers.Dense(WIDTH, "tanh", kernel_initializer=initializer(seed))(hidden)
    return keras.Model(x, keras.layers.Dense(2, kernel_initializer=initializer(seed=3))(hidden))


def sgd(tfdist):
    return keras.optimizers.SGD(0.05, momentum=0.5)


def dgc(tfdist):
    return tfdist.optimizers.DGC(0.02, sparsity=0.75, dense_below=20, rampup=())


# The slowest come first, so that two workers end at about the same time.
PATHS = {
    "hierarchical": Path(
        Case(options(algorithm="hierarchical"), sgd, on_two_hosts=True), Layout(4, 1, "tensorflow")
    ),
    "hierarchical_fp16": Path(
        Case(
            options(algorithm="hierarchical", compression="fp16", fusion_bytes=BUCKET_BYTES),
            sgd,
            on_two_hosts=True,
        ),
        Layout(4, 1, "tensorflow"),
        build_wide_model,
    ),
    "pipeline": Path(
        Case(options(pipelined=True), sgd, pipeline={"schedule": "gpipe", "microbatches": 2}),
        Layout(1, 2),
    ),
    "elastic": Path(Case(optimizer=sgd, uses_host=True), Layout(3, 1, "tensorflow", lost=(2,))),
    "horovodrun": Path(Case(optimizer=sgd), Layout(2, 1, "horovod")),
    "asynchronous": Path(
        Case(lambda tfdist: {"sync": tfdist.sync.Asynchronous()}, sgd, uses_host=True)
    ),
    "shard_weights": Path(Case(options(shard_weights=True), sgd)),
    "shard_optimizer": Path(Case(options(shard_optimizer=True), sgd)),
    "dgc": Path(Case(optimizer=dgc)),
    "float16": Path(Case(optimizer=sgd, policy="mixed_float16")),
    "two_gpus": Path(Case(optimizer=sgd), Layout(1, 2)),
    "default": Path(Case(optimizer=sgd)),
}


def count_all():
    """The counts of `tfdist selftest`, and those that only the emulator has."""
    counts = count_resources([gpu.name for gpu in tf.config.list_logical_devices("GPU")])
    return counts | (control.live_handles()._asdict() if control.is_active() else {})


def lose_ranks(ranks):
    """Kills them early in the warm-up, so that the counts are those of a job that has recovered."""

    def kill(epoch, logs):
        if epoch == 1 and this_rank() in ranks:
            os.kill(os.getpid(), signal.SIGKILL)

    return keras.callbacks.LambdaCallback(on_epoch_begin=kill)


def allocate_exactly():
    """Makes the count of GPU bytes that of the tensors.

    TensorFlow's allocator otherwise hands out a free chunk of up to twice the size, and counts it
    whole. XLA moves the weights at each step, so the count would wander by a part of their size.
    """
    config = tf.compat.v1.ConfigProto()
    config.gpu_options.experimental.internal_fragmentation_fraction = 2e-9  # under 256 bytes
    context.context()._config = config


def train_on_rank(name, length, folder):
    case, layout, build_model = PATHS[name]
    allocate_exactly()
    tfdist = distribute(case, layout)
    keras.mixed_precision.set_global_policy(case.policy)
    model = build_model()
    if case.pipeline is not None:
        model = tfdist.pipeline.PipelineModel(model, balance="parameters", **case.pipeline)
    microbatches = case.pipeline["microbatches"] if case.pipeline else 1
    model.compile(case.optimizer(tfdist), "mse")
    callbacks = [lose_ranks(layout.lost)]
    outcome = endurance.train(model, length, folder, count_all, callbacks, microbatches)
    strategy = model.distribute_strategy
    assert model.jit_compile or case.pipeline  # a pipeline compiles its stages instead
    assert ("Horovod" in strategy.gradient_path) or layout.launcher != "horovod"
    if case.on_two_hosts and control.is_active():
        assert control.live_handles().communicators > 1, "the all-reduce is flat"
    assert strategy.size == layout.processes - len(layout.lost)
    assert strategy.topology.num_hosts == (2 if case.on_two_hosts else 1)
    return outcome


def check_path(name, length, folder, record_property):
    start_s = time.monotonic()
    outcomes = on_gpus(
        PATHS[name].layout,
        train_on_rank,
        name,
        length,
        str(folder),
        timeout_s=TIMEOUT_S,
        is_traced=False,
    )
    samples_by_rank = [outcome.samples for outcome in outcomes]
    assert_level(samples_by_rank, length, time.monotonic() - start_s, record_property)
    assert all(outcome.error <= endurance.MAX_ERROR for outcome in outcomes)
    assert list(folder.iterdir()), "no checkpoint was written"


def assert_level(samples_by_rank, length, duration_s, record_property):
    """Also records a table of the counts, which conftest.py prints."""
    assert {len(samples) for samples in samples_by_rank} == {length.epochs}
    by_rank = [measure_growth(samples, length.steps_per_epoch) for samples in samples_by_rank]
    steps = length.epochs * length.steps_per_epoch
    lines = [f"{steps:,} steps in {duration_s:.0f} s; start and end of each rank"]
    for growths in zip(*by_rank):
        cells = "".join(
            f"{growth.start:>14,}{growth.end - growth.start:<+12,}" for growth in growths
        )
        lines.append(f"{growths[0].resource:14}{cells}allowed: {growths[0].allowed:+,}")
    record_property("counts", "\n".join(lines))
    leaks = [
        f"{growth.resource} of rank {rank}: {[sample[growth.resource] for sample in samples]}"
        for rank, (growths, samples) in enumerate(zip(by_rank, samples_by_rank))
        for growth in growths
        if not growth.is_level
    ]
    assert not leaks, "These grow from epoch to epoch:\n" + "\n".join(leaks)
