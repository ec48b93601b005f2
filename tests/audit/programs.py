"""The programs of the audit: each trains through the device backend, beside one process."""

import contextlib
import os
import socket
from collections.abc import Callable
from typing import NamedTuple
from unittest import mock

import keras
import numpy as np
import tensorflow as tf

import tfdist
from tests.audit.placement import Audit
from tests.references import once
from tfdist._compat.variables import copies, unwrap
from tfdist.cluster.launch import COLLECTIVES
from tfdist.step.runner import StepRunner

WIDTH, BATCH = 128, 8
_random = np.random.default_rng(0)
X, Y = _random.integers(0, 16, (BATCH + 3, 3)), _random.normal(size=(BATCH + 3, 1)).astype("float32")


class Program(NamedTuple):
    """`tolerance` is relative to how far training moves the weights. A lossy method is compared with itself on the host backend.

    `waits` is how often a step may wait for the host, in one process and in several.
    """

    options: Callable[[], dict] = dict
    optimizer: Callable[[], object] = lambda: keras.optimizers.SGD(0.05, momentum=0.9)
    tolerance: float = 1e-4
    jit_compile: bool = False
    dtype: str = "float32"
    has_embedding: bool = False
    is_lossy: bool = False
    waits: tuple[int, int] = (0, 1)
    on_two_hosts: bool = True


PROGRAMS = {
    "plain": Program(),
    "xla": Program(jit_compile=True),
    "mixed precision": Program(
        optimizer=lambda: tfdist.mixed_precision.LossScaleOptimizer(keras.optimizers.SGD(0.05), initial_scale=8.0),
        tolerance=1e-2,
        dtype="mixed_float16",
        waits=(1, 2),
    ),
    "compiled mixed": Program(
        optimizer=lambda: tfdist.mixed_precision.LossScaleOptimizer(keras.optimizers.SGD(0.05, 0.9), initial_scale=8.0),
        tolerance=1e-2,
        jit_compile=True,
        dtype="mixed_float16",
        waits=(1, 2),
    ),
    "hierarchical": Program(lambda: {"algorithm": "hierarchical"}),
    "fp16": Program(lambda: {"compression": "fp16"}, tolerance=1e-3, is_lossy=True),
    "bf16": Program(lambda: {"compression": "bf16"}, tolerance=1e-3, is_lossy=True),
    "int8": Program(lambda: {"compression": "int8"}, tolerance=1e-2, is_lossy=True),
    "powersgd": Program(lambda: {"compression": tfdist.compression.PowerSGD(start_step=0)}, tolerance=1e-3, is_lossy=True),
    "dgc": Program(optimizer=lambda: tfdist.optimizers.DGC(0.05, sparsity=0.9, rampup=()), tolerance=1e-3, is_lossy=True),
    "warm-up": Program(
        optimizer=lambda: tfdist.optimizers.DGC(
            0.05, sparsity=0.9, rampup=(0.75,), rampup_steps=1, values="float16", dense_below=200
        ),
        tolerance=1e-3,
        is_lossy=True,
        waits=(1, 2),
    ),
    "recipe": Program(
        optimizer=lambda: tfdist.optimizers.DGC(0.05, sparsity=0.9, rampup=(), flush_momentum=True, trust_coefficient=0.1),
        tolerance=1e-3,
        is_lossy=True,
    ),
    "lars": Program(optimizer=lambda: tfdist.optimizers.LARS(1.0)),
    "sharding": Program(lambda: {"shard_optimizer": True}),
    "embedding": Program(has_embedding=True, waits=(0, 2)),
    "local sgd": Program(lambda: {"sync": tfdist.sync.LocalSGD(2, scope="hosts")}, on_two_hosts=False),
}


class CustomStep(keras.Model):
    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(tf.cast(self(x, training=True), tf.float32) - y))
            scaled = self.optimizer.scale_loss(loss) if hasattr(self.optimizer, "scale_loss") else loss
        self.optimizer.apply_gradients(zip(tape.gradient(scaled, self.trainable_weights), self.trainable_weights, strict=True))
        return {"loss": loss}


def train(program, is_custom):
    """How two steps, of a full and a short batch, change the weights; a row for each device."""
    inputs = keras.Input((3,), dtype="int32" if program.has_embedding else "float32")
    h = keras.layers.Flatten()(keras.layers.Embedding(16, WIDTH)(inputs)) if program.has_embedding else inputs
    for units, activation in ((WIDTH, "tanh"), (WIDTH, "tanh"), (1, None)):
        h = keras.layers.Dense(units, activation, dtype=program.dtype)(h)
    model, random = (CustomStep if is_custom else keras.Model)(inputs, h, name="model"), np.random.default_rng(1)
    model.set_weights([random.normal(0, 0.05, weight.shape) for weight in model.get_weights()])
    model.compile(program.optimizer(), "mse", jit_compile=program.jit_compile)
    found = [_weights(model)]
    record = keras.callbacks.LambdaCallback(on_batch_end=lambda batch, logs: found.append(_weights(model)))
    x = X.astype("int32") if program.has_embedding else X.astype("float32") / 16
    model.fit(x, Y, batch_size=BATCH, shuffle=False, verbose=0, callbacks=[record])
    return found[-1] - found[0]


def _weights(model):
    return np.concatenate([[copy.numpy().ravel() for copy in copies(unwrap(weight))] for weight in model.weights], axis=1)


def create_strategy(collectives, *, on_two_hosts=True, **options):
    """A strategy on all logical CPUs but the first, which stands for the host."""
    os.environ[COLLECTIVES] = collectives
    gpus = [f"CPU:{index}" for index in range(1, int(os.environ["TFDIST_TEST_DEVICES"]))]
    with mock.patch.object(socket, "gethostname", return_value=f"host-{os.getpid()}") if on_two_hosts else contextlib.nullcontext():
        return tfdist.HierarchicalStrategy(gpus, **options)


def run_and_audit(name, *, is_custom=False, **options):
    """Asserts that a program gives what one process gives, and the same on all replicas; returns the audit of its steps."""
    program, graphs, run = PROGRAMS[name], [], StepRunner.run
    options.setdefault("on_two_hosts", program.on_two_hosts)
    strategy = create_strategy("device", **program.options(), **options)

    def run_and_record(*args, **kwargs):
        graphs.append(tf.compat.v1.get_default_graph())
        return run(*args, **kwargs)

    with strategy.scope(), mock.patch.object(StepRunner, "run", run_and_record):
        found = train(program, is_custom)
    if program.is_lossy:
        with create_strategy("host", **program.options(), **options).scope():
            expected = train(program, is_custom)[:1]
    else:
        expected = once(("device backend", name, is_custom), lambda: train(program._replace(jit_compile=False), is_custom))
    error = np.linalg.norm(found - expected, axis=1).max() / np.linalg.norm(expected)
    assert error < program.tolerance, f"{name}: {error}"
    everyone = strategy.extended.group.all_gather_stacked(found)
    assert (everyone == everyone[0, 0]).all(), f"{name}: the replicas differ"
    audit = Audit(strategy.devices)
    for graph in graphs:
        audit.add(graph)
    assert audit.collectives, f"{name}: no collective was traced"
    return audit
