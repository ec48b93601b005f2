"""Collectives and their gradients in loops and conditions, beside others outside of them."""

import horovod.tensorflow as hvd
import numpy as np
import tensorflow as tf

from tests.horovod_api import parts

hvd.init()
parts.pin_gpu(hvd)
weight = tf.Variable([0.5 + hvd.rank(), -0.25])
COLLECTIVES = {
    "allreduce": lambda x: hvd.allreduce(x),
    "allgather": lambda x: tf.reduce_mean(hvd.allgather(x[None]) ** 2, 0),
    "broadcast": lambda x: x + hvd.broadcast(x, 1),
}


def repeat(step, state, count):
    def body(index, state):
        return index + 1, tf.ensure_shape(step(index, state), [2])

    return tf.while_loop(lambda index, _: index < count, body, (0, state))[1]


def loop(collective, state, count):
    return repeat(lambda _, state: tf.tanh(collective(state * weight)), state, count)


def condition(collective, state, count):
    return tf.cond(count > 2, lambda: collective(state * weight), lambda: state - weight)


def nested(collective, state, count):
    return repeat(lambda index, state: condition(collective, state, 3 - index % 2), state, count)


def side_by_side(collective, state, count):
    """Nothing but the order of the program keeps the gradients of these apart."""
    first = collective(weight**2)
    second = loop(collective, state, count)
    third = condition(collective, 2 * state, count)
    return first + 2 * second + 3 * third + 4 * collective(weight**3)


def with_gradient(function, *args):
    with tf.GradientTape() as tape:
        value = function(*args)
        loss = (hvd.rank() + 1) * tf.reduce_sum(value)
    return tf.stack([value, tape.gradient(loss, weight)])


result = {}
for name, collective in COLLECTIVES.items():
    for flow in (loop, condition, nested, side_by_side):
        key = f"{name} in {flow.__name__}"
        calls = [(collective, tf.ones(2), tf.constant(count)) for count in (3, 2)]
        result[key] = [with_gradient(flow, *args).numpy() for args in calls]
        # Horovod's eager values stand for the traced ones, whose order it does not keep.
        if hvd.__name__.startswith("tfdist"):
            inside = tf.function(with_gradient, autograph=False, jit_compile=parts.jit())
            outside = tf.function(flow, autograph=False)
            for args, expected in zip(calls, result[key]):
                np.testing.assert_allclose(inside(flow, *args), expected, 1e-5, 1e-6, err_msg=key)
                actual = with_gradient(outside, *args)
                np.testing.assert_allclose(actual, expected, 1e-5, 1e-6, err_msg=key)
