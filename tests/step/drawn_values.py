"""Programs that capture a number."""

import keras
import numpy as np
import tensorflow as tf

import tfdist

X = np.ones((8, 1), "float32")


def fit(loss="mse", transform=lambda x: x, samples=8, batch_size=None, **options):
    inputs = keras.Input((1,))
    model = keras.Model(inputs, transform(keras.layers.Dense(1)(inputs)))
    model.compile("sgd", loss, **options)
    x = np.ones((samples, 1), "float32")
    model.fit(x, x, batch_size, verbose=0)
    return model


def as_layer(function):
    class Custom(keras.layers.Layer):
        def call(self, x):
            return function(x)

    return Custom()


def in_loss(value, **options):
    return fit(lambda y, p: value * tf.square(y - p)[:, 0], **options)


def beside_a_draw(value, **options):
    return fit(lambda y, p: value * tf.square(y - p + np.random.normal())[:, 0], **options)


def in_compiled_loss(value):
    in_loss(value, jit_compile=True)


def in_nested_function(value):
    fit(transform=as_layer(tf.function(lambda x: x * value)))


def in_attribute(value):
    fit(transform=as_layer(lambda x: tf.nn.leaky_relu(x, value)))


def in_large_tensor(value):
    matrix = tf.constant(np.random.default_rng(int(value)).normal(size=(1, 200)), tf.float32)
    fit(transform=as_layer(lambda x: tf.reduce_sum(x @ matrix, 1, keepdims=True)))


def in_functional_model(value):
    fit(transform=lambda x: x * value)


def in_hand_written_step(value):
    tfdist.data_parallel(lambda x: tf.reduce_mean(x) * value)(tf.constant(X))


def in_step_for_replicas(value):
    weight = tf.Variable(1.0)
    optimizer = keras.optimizers.SGD()

    def step():
        with tf.GradientTape() as tape:
            loss = weight * value
        optimizer.apply_gradients([(tape.gradient(loss, weight), weight)])

    tf.function(lambda: tf.distribute.get_strategy().run(step))()


def in_permutation(seed):
    order = np.random.default_rng(seed).permutation(16)
    fit(transform=as_layer(lambda x: tf.gather(tf.tile(x, [1, 16]), order, axis=1)[:, :1]))


def in_seed(value):
    seed = [int(value), 0]
    fit(transform=as_layer(lambda x: x + tf.random.stateless_normal(tf.shape(x), seed)))


def in_log(value):
    def log(x):
        tf.print(tf.constant(value))
        return x

    fit(transform=as_layer(log))
