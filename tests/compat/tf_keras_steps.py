"""Single steps of `tf.keras` as Keras 2, in a program that has imported Keras 3 too."""

import numpy as np
import tensorflow as tf

import tfdist

UNITS = 8


def one_step(cls, labels, jit_compile):
    keras = tf.keras
    layer = keras.layers.Dense(UNITS, use_bias=False, kernel_initializer="zeros")
    model = cls([keras.Input((1,)), layer])
    model.compile(keras.optimizers.SGD(0.1 * UNITS), "mse", jit_compile=jit_compile)
    y = np.array(labels, "float32")[:, None]
    model.fit(np.ones_like(y), y.repeat(UNITS, 1), batch_size=len(y), shuffle=False, verbose=0)
    return layer.kernel


def check_steps():
    """From zero, one step moves each weight to 0.2 times the mean label."""
    import keras  # noqa: F401

    class Custom(tf.keras.Sequential):
        def train_step(self, data):
            with tf.GradientTape() as tape:
                error = tf.reduce_mean(tf.square(self(data[0]) - data[1]))
            weights = self.trainable_weights
            self.optimizer.apply_gradients(zip(tape.gradient(error, weights), weights, strict=True))
            return {"error": error}

    assert tf.keras.Model.__module__.startswith("tf_keras")
    for options in ({}, {"shard_weights": True, "fusion_bytes": 0}):
        strategy = tfdist.distribute(**options)
        for jit_compile in (False, True):
            # Three labels make uneven shards on two replicas, and an empty one on four.
            for cls, labels in ((Custom, [1, 1, 1, 1]), (tf.keras.Sequential, [0, 0, 10])):
                kernel = one_step(cls, labels, jit_compile)
                case = f"{cls.__name__}, {options}, {jit_compile=}"
                assert (type(kernel).__name__ == "_Mirrored") == bool(options), case
                np.testing.assert_allclose(
                    kernel.numpy(), 0.2 * np.mean(labels), 1e-5, err_msg=case
                )
        tf.distribute.experimental_set_strategy(None)
        if len(strategy.extended.worker_devices) > 1:
            break  # `shard_weights` takes one device in each process
