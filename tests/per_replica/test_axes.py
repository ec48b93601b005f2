"""A per-replica step follows the batch axis by the rules of `tfdist.spmd`, or else warns."""

import keras
import pytest
import tensorflow as tf

from tests.spmd.rule_cases import fused_layer_norm
from tfdist.per_replica.dataflow.analysis import Analysis
from tfdist.per_replica.dataflow.dependence import Form
from tfdist.per_replica.dataflow.sources import Sources
from tfdist.per_replica.labels import label_samples
from tfdist.spmd.rules import RULES


def analyze(function, batch_size=None):
    """Returns the dependence of a function's result, and the warnings about it."""
    warnings = set()
    results = []

    def traced(x):
        label_samples(x)
        results.append(Analysis(Sources(), warnings.add).resolve(function(x)).dependence)

    tf.function(traced, autograph=False).get_concrete_function(tf.TensorSpec([batch_size, 4, 6]))
    return results[0], warnings


def time_major(x):
    return tf.transpose(x, [1, 0, 2])


def looped(function, x):
    return tf.while_loop(lambda i, _: i < 2, lambda i, h: (i + 1, function(h)), (0, x))[1]


def branched(function, x):
    return tf.cond(tf.random.uniform([]) > 0.5, lambda: function(x), lambda: x)


def shifted(x):
    return tf.ensure_shape(tf.pad(x, [[1, 0], [0, 0], [0, 0]])[:-1], x.shape)


# Each has the batch axis of its result.
PROVEN = {
    "reshape": (lambda x: tf.reshape(time_major(x), [4, tf.shape(x)[0], 2, 3]), 1),
    "two_batches": (lambda x: tf.split(tf.concat([x, -x], 0), 2)[1], 0),
    "layer_normalization": (fused_layer_norm, 0),
    "mask": (lambda x: x[x > 0], 0),
    "scan": (lambda x: tf.scan(tf.add, time_major(x)), 1),
    "loop": (lambda x: looped(tf.tanh, time_major(x)), 1),
    "branch": (lambda x: branched(tf.tanh, x), 0),
}
UNPROVEN = {
    "slice": lambda x: tf.slice(x, [1, 0, 0], [-1, -1, -1]),
    "neighbors": lambda x: tf.gather_nd(x, tf.range(tf.shape(x)[0])[:, None] // 2),
    "cox": lambda x: tf.math.cumulative_logsumexp(x, 0),
    "python": lambda x: tf.numpy_function(lambda array: array[::-1], [x], x.dtype),
    "scan": lambda x: tf.scan(tf.add, x),
    "loop": lambda x: looped(shifted, x),
    "branch": lambda x: branched(shifted, x),
}


@pytest.mark.parametrize("batch_size", [None, 1, 4])
@pytest.mark.parametrize("name", PROVEN)
def test_rules_find_the_axis(name, batch_size):
    function, axis = PROVEN[name]
    result, warnings = analyze(function, batch_size)
    assert (result.form, result.axis) == (Form.SAMPLES, axis)
    # Reshaped to [1, 4, 6, 1], a single sample looks like the input of a batch normalization.
    is_ambiguous = name == "layer_normalization" and batch_size == 1
    assert bool(warnings) == is_ambiguous, warnings


@pytest.mark.slow
def test_a_recurrent_layer_needs_no_assumption():
    layer = keras.layers.GRU(2, return_sequences=True)
    layer.build((None, 4, 6))
    result, warnings = analyze(layer)
    assert (result.form, result.axis, warnings) == (Form.SAMPLES, 0, set())


@pytest.mark.parametrize("batch_size", [None, 4])
@pytest.mark.parametrize("name", UNPROVEN)
def test_an_operation_across_samples_is_not_silent(name, batch_size):
    _, warnings = analyze(UNPROVEN[name], batch_size)
    assert warnings


@pytest.mark.parametrize("op_type", ["ConcatV2", "GatherV2", "Reshape", "Sum", "Tanh", "Tile"])
def test_deleting_a_rule_causes_a_warning(op_type, monkeypatch):
    def function(x):
        x = tf.gather(tf.concat([x, tf.tanh(x)], 1), [0, 5], axis=1)
        return tf.reduce_sum(tf.tile(tf.reshape(x, [-1, 12]), [1, 2]), 1)

    monkeypatch.delitem(RULES, op_type)
    result, (warning,) = analyze(function)
    assert op_type in warning
    assert (result.form, result.axis) == (Form.SAMPLES, 0)
