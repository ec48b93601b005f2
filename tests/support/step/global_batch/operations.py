"""Losses whose batch axis is hard to follow."""

import tensorflow as tf

from tests.support.steps import count, errors, LOSSES


def mean(y, p):
    return tf.reduce_mean(errors(y, p))


def segments_of_each_sample(y, p, layer):
    return mean(y, tf.transpose(tf.tanh(tf.math.unsorted_segment_sum(tf.transpose(p), [1, 1], 2))))


def derivative_at_fixed_points(y, p, layer):
    points = tf.reshape(tf.range(12.0), (3, 4)) / 9
    with tf.GradientTape() as tape:
        tape.watch(points)
        values = tf.tanh(layer(points))
    return mean(y, p) + tf.reduce_mean(tape.gradient(values, points) ** 2)


def penalty_through_a_statistic(y, p, layer):
    with tf.GradientTape() as tape:
        tape.watch(p)
        scores = tf.tanh(p - 0.5 * tf.reduce_mean(p**2, 0))
    return tf.reduce_mean(tape.gradient(scores, p) ** 2)


def through_an_unknown_rank(y, p, layer):
    doubled = tf.ensure_shape(tf.numpy_function(lambda array: 2 * array, [y], y.dtype), y.shape)
    return mean(doubled @ tf.eye(y.shape[1]), p)


def carried_by_a_loop(y, p, layer):
    def body(step, last, total):
        return step + 1, tf.reduce_sum(errors(y, p)), total + last

    return tf.while_loop(lambda step, *_: step < 3, body, (0, 0.0, 0.0))[2] / 20


def stacked_by_a_loop(y, p, layer):
    def body(step, means):
        return step + 1, means.write(step, mean(y, p))

    means = tf.TensorArray(tf.float32, 0, dynamic_size=True, element_shape=())
    return tf.reduce_sum(tf.while_loop(lambda step, _: step < 2, body, (0, means))[1].stack())


def trimmed_to_the_longest(y, p, layer):
    lengths = 1 + tf.cast(y[:, 0] > 1.2, tf.int32)
    trimmed = ((y - p) ** 2)[:, : tf.reduce_max(lengths)]
    return tf.reduce_mean(tf.reduce_sum(trimmed * tf.sequence_mask(lengths, dtype=tf.float32), 1))


INDIRECT = {
    "segments": segments_of_each_sample,
    "derivative": derivative_at_fixed_points,
    "penalty": penalty_through_a_statistic,
    "unknown_rank": through_an_unknown_rank,
    "carried": carried_by_a_loop,
    "float_shape": lambda y, p, layer: (
        tf.reduce_sum((y - p) ** 2) / tf.reduce_prod(tf.cast(tf.shape(p), tf.float32))
    ),
    "guarded_count": lambda y, p, layer: (
        tf.reduce_sum(errors(y, p)) / tf.cast(tf.maximum(1, tf.shape(p)[0]), tf.float32)
    ),
    "filtered_in_a_function": lambda y, p, layer: tf.function(
        lambda e: tf.reduce_mean(e[e > 0.3]), autograph=False
    )(errors(y, p)),
    "guide_in_a_branch": lambda y, p, layer: tf.cond(
        layer.bias[0] < 9, lambda: LOSSES["guide"](y, p, layer), lambda: 0.0
    ),
    "stacked": stacked_by_a_loop,
    "trimmed": trimmed_to_the_longest,
    "guarded_branch": lambda y, p, layer: tf.cond(
        count(y) > 0, lambda: tf.reduce_sum(errors(y, p)) / count(y), lambda: 0.0
    ),
}


def neighbors(y, p, layer):
    return mean(p, tf.gather(p, tf.range(1, tf.shape(p)[0] + 1) % tf.shape(p)[0]))
