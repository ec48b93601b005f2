"""The sides that train Keras models: `keras_sides.py SIDE FOLDER EPOCHS MODEL...`."""

import math
import os
import sys

import keras
import numpy as np
from turns import BATCHES, RATE, samples, STEPS, Turns

layers = keras.layers


def build(name: str, cls: type = keras.Model) -> keras.Model:
    keras.utils.set_random_seed(1)
    if name == "mlp":
        inputs = h = keras.Input((128,))
        for _ in range(12):
            h += layers.Dense(128, "gelu")(layers.LayerNormalization()(h))
        return cls(inputs, layers.Dense(32)(h))
    if name == "transformer":
        inputs = keras.Input((64,), dtype="int32")
        h = layers.Embedding(1000, 192)(inputs)
        for _ in range(4):
            normalized = layers.LayerNormalization()(h)
            h += layers.MultiHeadAttention(4, 48)(normalized, normalized, use_causal_mask=True)
            h += layers.Dense(192)(layers.Dense(768, "gelu")(layers.LayerNormalization()(h)))
        return cls(inputs, layers.Dense(1000)(h))
    inputs = keras.Input((32, 32, 3))
    h = layers.Conv2D(32, 3, 2, "same")(inputs)
    for _ in range(8):
        h += layers.Conv2D(32, 3, 1, "same", activation="relu")(layers.GroupNormalization(4)(h))
    return cls(inputs, layers.Dense(10)(layers.GlobalAveragePooling2D()(h)))


def loss_function() -> keras.losses.Loss:
    return keras.losses.SparseCategoricalCrossentropy(from_logits=True)


class CustomStep(keras.Model):
    """The step of Keras's guide."""

    def train_step(self, data):
        """Trains on one batch."""
        import tensorflow as tf

        x, y = data
        with tf.GradientTape() as tape:
            loss = self.compute_loss(y=y, y_pred=self(x, training=True))
        self.optimizer.apply(
            tape.gradient(loss, self.trainable_variables), self.trainable_variables
        )
        self.metrics[0].update_state(loss)
        return {"loss": self.metrics[0].result()}


def fit(model: keras.Model, name: str, turns: Turns, rank: int = 0, size: int = 1) -> None:
    """The first epoch is a `fit` of its own: callbacks for each step would slow down the others."""
    data = samples(name, rank, size)
    options = {"batch_size": BATCHES[name] // size, "shuffle": False, "verbose": 0}
    first = keras.callbacks.LambdaCallback(
        on_batch_end=lambda step, logs: step or turns.report(logs["loss"])
    )
    model.fit(*data, callbacks=[first], **options)

    class Timed(keras.callbacks.Callback):
        def on_epoch_begin(self, epoch, logs=None):
            turns.wait()

        def on_epoch_end(self, epoch, logs=None):
            turns.report(logs["loss"])

    model.fit(*data, epochs=turns.epochs, callbacks=[Timed()], **options)


def by_hand(name: str, turns: Turns, *, jit_compile: bool) -> None:
    """The least that data parallelism needs: gradients, one all-reduce of one array, the update.

    It checks nothing.
    """
    import tensorflow as tf
    from mpi4py import MPI

    comm = MPI.COMM_WORLD
    model = build(name)
    optimizer = keras.optimizers.Adam(RATE)
    loss_of = loss_function()
    variables = model.trainable_variables
    optimizer.build(variables)
    sizes = [1, *(math.prod(variable.shape) for variable in variables)]

    @tf.function(jit_compile=jit_compile)
    def gradients(x, y):
        with tf.GradientTape() as tape:
            loss = loss_of(y, model(x, training=True)) / comm.size
        return tf.concat(
            [tf.reshape(tensor, [-1]) for tensor in (loss, *tape.gradient(loss, variables))], 0
        )

    @tf.function(jit_compile=jit_compile)
    def apply(total):
        loss, *parts = tf.split(total, sizes)
        optimizer.apply(
            [tf.reshape(part, tensor.shape) for part, tensor in zip(parts, variables, strict=True)],
            variables,
        )
        return loss[0]

    def all_reduce(array):
        comm.Allreduce(array, total := np.empty_like(array))
        return total

    step = tf.function(
        lambda x, y: apply(
            tf.reshape(tf.numpy_function(all_reduce, [gradients(x, y)], tf.float32), [sum(sizes)])
        )
    )
    turns.run(
        step,
        list(
            zip(
                *(np.split(tensor, STEPS[name]) for tensor in samples(name, comm.rank, comm.size)),
                strict=True,
            )
        ),
    )


def main(side: str, folder: str, epochs: str, *models: str) -> None:
    turns = Turns(folder, int(epochs))
    jit_compile = not side.endswith("graph")
    if side.startswith("tfdist"):
        import tfdist

        if "tcp" in side:
            os.environ["TF_CONFIG"] = os.environ["CLUSTER"].replace('"RANK"', str(turns.rank))
        tfdist.distribute(communicator="tcp" if "tcp" in side else "auto")
    elif side == "jax":
        keras.distribution.set_distribution(keras.distribution.DataParallel())
    elif side == "horovod":
        import horovod.tensorflow.keras as hvd

        hvd.init()
    for name in models:
        turns.wait()
        if side.startswith("by-hand"):
            by_hand(name, turns, jit_compile=jit_compile)
        # Every rank starts from the same seed; its all-reduce cannot be compiled on CPUs.
        elif side == "horovod":
            model = build(name)
            model.compile(
                hvd.DistributedOptimizer(keras.optimizers.legacy.Adam(RATE)), loss_function()
            )
            fit(model, name, turns, hvd.rank(), hvd.size())
        else:
            model = build(name, CustomStep if side.endswith("custom") else keras.Model)
            model.compile(keras.optimizers.Adam(RATE), loss_function(), jit_compile=jit_compile)
            fit(model, name, turns)
    turns.wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
