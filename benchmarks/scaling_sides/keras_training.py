"""Trains a Keras model until the process is ended."""

import importlib
import itertools
import math

import keras
import numpy as np

from scaling_sides import keras_models, workloads
from scaling_sides.sides import Side
from scaling_sides.turns import Turns

HOROVOD_MODULES = {
    "horovod": "horovod.tensorflow.keras",
    "import": "tfdist.horovod.tensorflow.keras",
}


class TakeTurns(keras.callbacks.Callback):
    """Pauses `fit` before a step. A hook after each step would make JAX wait for its result."""

    def __init__(self, turns: Turns) -> None:
        super().__init__()
        self._turns = turns

    def on_train_batch_begin(self, batch, logs=None):
        self._turns.before_step(synchronize)


def synchronize() -> None:
    if keras.backend.backend() == "jax":
        import jax

        jax.block_until_ready(jax.live_arrays())


def train(side: Side, name: str, rank: int, turns: Turns) -> None:
    if side.method in ("tfdist", "sharded", "sync-bn"):
        import tfdist

        options = {} if side.is_default else {"communicator": "mpi"}
        if side.method != "sync-bn":
            # The DDP and Horovod sides do not synchronize batch normalization either.
            options["sync_batch_norm"] = False
        tfdist.distribute(shard_optimizer=side.method == "sharded", **options)
    elif side.method == "data-parallel":
        keras.distribution.set_distribution(keras.distribution.DataParallel())
    elif side.framework == "keras-torch":
        prepare_torch(is_distributed=side.method == "ddp")
    elif side.framework != "jax" and not side.is_default:
        disable_thread_spinning()

    if side.method == "by-hand":
        train_by_hand(name, rank, turns, jit_compile=side.xla)
    else:
        fit(side, name, rank, turns)


def prepare_torch(*, is_distributed: bool) -> None:
    import torch

    torch.set_flush_denormal(True)  # as TensorFlow and XLA do
    if is_distributed:
        keras.distribution.initialize()
        # With several processes, `fit` refuses to shard arrays, so each rank passes its share.
        distribution = keras.distribution.DataParallel(auto_shard_dataset=False)
        keras.distribution.set_distribution(distribution)


def disable_thread_spinning() -> None:
    """Does as tfdist does with few cores, so that the gain does not count as efficiency."""
    import tensorflow as tf
    from tensorflow.python.eager import context

    config = tf.compat.v1.ConfigProto(experimental={"disable_thread_spinning": True})
    context.context()._config = config


def fit(side: Side, name: str, rank: int, turns: Turns) -> None:
    model = keras_models.build(name)
    optimizer = horovod_adam(side) if side.method in HOROVOD_MODULES else keras_models.adam()
    jit_compile = side.xla or side.torch_compile
    model.compile(optimizer, keras_models.loss_function(), jit_compile=jit_compile)
    if jit_compile and not model.jit_compile:
        raise RuntimeError(f"Keras does not compile {name}.")

    batch_size = workloads.WORKLOADS[name].batch_size
    if side.method in ("plain", "ddp", *HOROVOD_MODULES):
        arrays = workloads.samples(name, rank)
        batch_size //= workloads.RANKS
    else:
        arrays = workloads.samples(name)
    x, y = keras_models.as_x_y(arrays)
    model.fit(x, y, batch_size, epochs=1000, shuffle=False, verbose=0, callbacks=[TakeTurns(turns)])


def horovod_adam(side: Side):
    """All ranks have the same seed, so no broadcast is needed."""
    hvd = importlib.import_module(HOROVOD_MODULES[side.method])
    hvd.init()
    # Horovod fails on a group of both dense and sparse gradients.
    groups = 1 if side.is_fused else None
    return hvd.DistributedOptimizer(
        keras_models.adam(), groups=groups, sparse_as_dense=side.is_fused
    )


def train_by_hand(name: str, rank: int, turns: Turns, *, jit_compile: bool) -> None:
    """The least that data parallelism needs: gradients, one all-reduce of one array, the update."""
    import tensorflow as tf
    from mpi4py import MPI

    model = keras_models.build(name)
    variables = model.trainable_variables
    optimizer = keras_models.adam()
    optimizer.build(variables)
    loss_of = keras_models.loss_function()
    sizes = [1, *(math.prod(variable.shape) for variable in variables)]

    @tf.function(jit_compile=jit_compile)
    def compute(x, y):
        with tf.GradientTape() as tape:
            loss = loss_of(y, model(x, training=True)) / workloads.RANKS
        parts = [loss, *tape.gradient(loss, variables)]
        return [tf.reshape(part, [-1]) for part in parts]

    def all_reduce(local):
        total = np.empty_like(local)
        MPI.COMM_WORLD.Allreduce(local, total)
        return total

    @tf.function(jit_compile=jit_compile)
    def update(total):
        loss, *parts = tf.split(total, sizes)
        gradients = [tf.reshape(parts[i], variable.shape) for i, variable in enumerate(variables)]
        optimizer.apply(gradients, variables)
        return loss[0]

    @tf.function
    def step(x, y):
        # XLA concatenates slowly on a CPU, which tfdist avoids too.
        total = tf.numpy_function(all_reduce, [tf.concat(compute(x, y), 0)], tf.float32)
        return update(tf.ensure_shape(total, [sum(sizes)]))

    for x, y in itertools.cycle(workloads.batches(name, rank)):
        turns.before_step()
        float(step(x, y))
