"""Trains a small model with one feature, and compares it with plain Keras on one device."""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import copies, unwrap
from tfdist.cli.selftest.results import Result
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import DGC, LARS
from tfdist.strategy.hierarchical import HierarchicalStrategy

_WIDTH = 160
_SHARD = 4
_STEPS = 4


class Case(NamedTuple):
    """The settings that test one feature.

    `tolerance` bounds the distance between the two results, relative to how far training has moved
    the weights.
    """

    optimizer: Callable[[], keras.optimizers.Optimizer] = lambda: keras.optimizers.SGD(
        0.05, momentum=0.9
    )
    tolerance: float = 1e-4
    compression: str = "none"
    shard_optimizer: bool = False
    jit_compile: bool = False
    dtype: str = "float32"


CASES = {
    "plain": Case(),
    "xla": Case(jit_compile=True),
    "mixed-precision": Case(
        lambda: LossScaleOptimizer(keras.optimizers.SGD(0.05), initial_scale=1024.0),
        2e-2,
        dtype="mixed_float16",
    ),
    "compression": Case(tolerance=1e-2, compression="fp16"),
    "sharding": Case(shard_optimizer=True),
    "lars": Case(lambda: LARS(1.0)),
    # Rounding may select another element near the threshold.
    "dgc": Case(lambda: DGC(0.05, sparsity=0.99, rampup=()), 2e-2),
}


def check(name: str, job: HierarchicalStrategy) -> Result:
    """Compares training with a feature to training on one device.

    This is a collective: every rank must call it.
    """
    case = CASES[name]
    replicas = job.topology.num_replicas
    if case.compression != "none" and job.topology.num_hosts == 1:
        return Result(
            name, "skipped", "only traffic between hosts is compressed: pass -H with two hosts"
        )
    if case.shard_optimizer and job.size == 1:
        return Result(name, "skipped", "the optimizer is sharded over processes: pass -np 2")
    strategy = HierarchicalStrategy(
        compression=case.compression, shard_optimizer=case.shard_optimizer
    )
    data = _samples(name, replicas)
    expected = _train(case._replace(jit_compile=False), data, replicas, one_device(job))
    actual = _train(case, data, replicas, strategy)
    error = float(np.linalg.norm(actual - expected, axis=1).max() / np.linalg.norm(expected))
    local_error = np.array(np.nan_to_num(error, nan=np.inf))
    worst = float(strategy.extended.group.all_gather_stacked(local_error).max())
    detail = (
        f"the weights of all {replicas} replicas are within {worst:.1e} of one process's; "
        f"allowed: {case.tolerance:.0e}"
    )
    return Result(name, "passed" if worst <= case.tolerance else "failed", detail)


def one_device(job: HierarchicalStrategy) -> tf.distribute.Strategy:
    """Returns a strategy that trains on one device, as plain Keras does."""
    if job.size == 1:
        return tf.distribute.get_strategy()
    # One of several processes may train alone only under a local strategy.
    return HierarchicalStrategy(job.devices[:1], communicator="local")


def _samples(name: str, replicas: int) -> tuple[np.ndarray, np.ndarray]:
    """Creates inputs and targets whose last batch has one sample, leaving other replicas empty."""
    random = np.random.default_rng(0)
    count = _STEPS * _SHARD * replicas + 1
    samples = random.normal(size=(count, 2 * _WIDTH)).astype("float32")
    if name == "dgc":  # it equals one process where all ranks select the same elements
        shards = samples[: _STEPS * _SHARD].reshape(_STEPS, _SHARD, -1)
        samples = np.tile(shards, (1, replicas, 1)).reshape(count - 1, -1)
    if name == "mixed-precision":  # overflows on the last replica only; all must skip that step
        samples[2 * _SHARD * replicas - 1, _WIDTH:] = 1e30
    return samples[:, :_WIDTH], samples[:, _WIDTH:]


def _train(
    case: Case, data: tuple[np.ndarray, np.ndarray], replicas: int, strategy: tf.distribute.Strategy
) -> np.ndarray:
    """Trains a model, and returns the change of its weights with one row per local replica."""
    with strategy.scope():
        layers = [
            keras.layers.Dense(_WIDTH, activation, dtype=case.dtype)
            for activation in ("tanh", None)
        ]
        model = keras.Sequential([keras.Input((_WIDTH,)), *layers])
        model.compile(case.optimizer(), "mse", jit_compile=case.jit_compile)
    random = np.random.default_rng(1)
    model.set_weights(
        [random.normal(0, _WIDTH**-0.5, weight.shape) for weight in model.get_weights()]
    )
    before = _flat_weights(model)
    after = []
    # `fit` makes the ranks' weights equal when the epoch ends, so record them after each batch.
    record = keras.callbacks.LambdaCallback(
        on_batch_end=lambda batch, logs: after.append(_flat_weights(model))
    )
    model.fit(*data, batch_size=_SHARD * replicas, shuffle=False, verbose=0, callbacks=[record])
    return after[-1] - before


def _flat_weights(model: keras.Model) -> np.ndarray:
    weights = [
        [tf.reshape(copy, [-1]).numpy() for copy in copies(unwrap(weight))]
        for weight in model.trainable_weights
    ]
    return np.concatenate(weights, axis=1)
