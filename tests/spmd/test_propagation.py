"""Placements pass through blocks, dynamic shapes, control flow and side effects."""

import numpy as np
import pytest
import tensorflow as tf

from tests.spmd.comparison import assert_equal_on_shards, Comparison
from tests.spmd.rule_cases import constant
from tests.spmd.simulation import run_partitioned
from tfdist.spmd.scheduling import walk


@pytest.fixture(params=[5, pytest.param(2, marks=pytest.mark.slow)], ids=["uneven", "empty"])
def x(request):
    return np.random.default_rng(0).uniform(0.1, 0.9, (request.param, 4, 2)).astype("float32")


def compare(function, x, dynamic_axes=()):
    """Compares `function(x, w)` with its gradients, and returns a plan that is partitioned."""
    w = tf.Variable(constant(2, 2))
    plan = Comparison(lambda x: function(x, w), [x], [w]).check(dynamic_axes)
    assert not plan.fallback_reason
    return plan


def doubled(x, w):
    return tf.concat([x, x * x], 0) @ w


BLOCKS = {
    "concat": doubled,
    "split": lambda x, w: tf.multiply(*tf.split(doubled(x, w), 2)),
    "slice": lambda x, w: doubled(x, w)[tf.shape(x)[0] :] * x,
    "tile": lambda x, w: tf.tile(x, [2, 1, 1]) * doubled(x, w),
    "stack": lambda x, w: tf.reshape(tf.stack([x, -x]), [-1, 2]) @ w,
    "dilation": lambda x, w: tf.nn.convolution(x, tf.stack([w, -w]), padding="SAME", dilations=2),
}
ACROSS_BLOCKS = {
    "slice": lambda x, w: doubled(x, w)[1:-1],
    "pairs": lambda x, w: tf.reduce_max(tf.reshape(doubled(x, w), [-1, 2, 8]), 1),
    "repeat": lambda x, w: doubled(x, w) * tf.repeat(x, 2, 0),
}
SEQUENCES = {
    "tokens": lambda x, w: tf.reshape(tf.reshape(x, [-1, 2]) @ w, tf.shape(x)),
    "tensordot": lambda x, w: tf.tensordot(x, w, 1),
    "attention": lambda x, w: tf.nn.softmax(tf.matmul(x @ w, x, transpose_b=True)) @ x,
    "centered": lambda x, w: x * w[0] - tf.reduce_mean(x, 1, keepdims=True),
    "shifted": lambda x, w: tf.reduce_mean(x[:, 1:] * x[:, :-1]),
}


@pytest.mark.slow(except_for=["uneven-dilation", "uneven-slice"])
@pytest.mark.parametrize("name", BLOCKS)
def test_whole_blocks_stay_sharded(name, x):
    assert not compare(BLOCKS[name], x).gathers


@pytest.mark.slow
@pytest.mark.parametrize("name", ACROSS_BLOCKS)
def test_cutting_through_blocks_gathers(name, x):
    assert compare(ACROSS_BLOCKS[name], x).gathers


@pytest.mark.slow(except_for=["uneven-tensordot"])
@pytest.mark.parametrize("name", SEQUENCES)
def test_sequences_of_dynamic_length_stay_sharded(name, x):
    assert not compare(SEQUENCES[name], x, dynamic_axes=[1]).gathers


def communicates_in_blocks(plan):
    nodes = [node for node in walk(plan.block) if node.blocks]
    assert nodes
    return any(node.communicates for node in nodes)


def centered(x, w, axis):
    return tf.tanh(x @ w - tf.reduce_mean(x, axis, keepdims=True))


@pytest.mark.slow
@pytest.mark.parametrize("axis", [0, 1])
def test_a_loop_communicates_only_if_it_mixes_samples(axis, x):
    def loop(x, w):
        return tf.while_loop(lambda i, _: i < 2, lambda i, h: (i + 1, centered(h, w, axis)), (0, x))

    plan = compare(loop, x)
    assert communicates_in_blocks(plan) == (axis == 0)
    assert not plan.gathers


@pytest.mark.slow(except_for=["uneven"])
def test_the_global_batch_ends_a_loop(x):
    def halve(x, w):
        return tf.while_loop(lambda h: tf.reduce_sum(h) > 1, lambda h: [h / 2], [x])

    assert communicates_in_blocks(compare(halve, x))


@pytest.mark.slow
@pytest.mark.parametrize(("axis", "threshold"), [(0, 6), (1, 6), (0, 99)])
def test_a_branch_communicates_only_if_it_mixes_samples(axis, threshold, x):
    def branch(x, w):
        return tf.cond(tf.reduce_sum(x) > threshold, lambda: centered(x, w, axis), lambda: -x)

    plan = compare(branch, x)
    assert communicates_in_blocks(plan) == (axis == 0)
    assert not plan.gathers


@pytest.mark.slow
def test_a_condition_guards_a_constant_batch_size(x):
    def guarded(x, w):
        offsets = constant(5, 4, 2)
        return tf.cond(tf.shape(x)[0] == 5, lambda: x + offsets, lambda: x)

    compare(guarded, x)


@pytest.mark.slow(except_for=["uneven"])
def test_a_nested_function_tests_the_rank(x):
    @tf.function(input_signature=[tf.TensorSpec(None)], autograph=False)
    def first_channel(x):
        return tf.cond(tf.rank(x) == 4, lambda: x[:, :, :, 0], lambda: x[:, :, 0])

    assert not compare(lambda x, w: first_channel(x), x).gathers


@pytest.mark.slow
@pytest.mark.parametrize("threshold", [0.5, 1.0], ids=["some", "none"])
def test_a_dense_layer_on_selected_samples(threshold, x):
    compare(lambda x, w: tf.boolean_mask(x[:, 0], x[:, 0, 0] > threshold) @ w + w[0], x)


@pytest.mark.slow(except_for=["uneven"])
def test_counts_are_exact(x):
    def counts(x):
        count = tf.reduce_sum(tf.cast(x > 0, tf.float32))
        large = tf.reduce_sum(tf.cast(x > 0, tf.int64)) + 2**53 + 1
        return [tf.size(x), count + 7, tf.add_n([count, 7.0]), large]

    outputs, plan = run_partitioned(counts, [x])
    expected = [x.size, x.size + 7, x.size + 7, x.size + 2**53 + 1]
    assert [output.item() for output in outputs] == expected
    assert not plan.gathers


@pytest.mark.slow(except_for=["uneven"])
def test_recomputation_gathers_nothing(x):
    assert not compare(lambda x, w: tf.recompute_grad(lambda h: tf.tanh(h @ w))(x), x).gathers


@pytest.mark.slow(except_for=["uneven-eager_py_func", "uneven-numpy_function"])
@pytest.mark.parametrize("wrap", [tf.numpy_function, tf.py_function])
def test_python_is_called_once_with_the_global_batch(wrap, x):
    sizes = []

    def reverse(samples):
        sizes.append(len(samples))
        return samples[::-1]

    output, _ = run_partitioned(lambda x: x + wrap(reverse, [x], x.dtype), [x])
    np.testing.assert_array_equal(output, x + x[::-1])
    assert sizes == [len(x)]


@pytest.mark.slow
def test_the_gradient_of_a_python_function(x):
    compare(lambda x, w: tf.py_function(tf.cumsum, [x @ w], x.dtype), x)


@pytest.mark.slow(except_for=["uneven"])
def test_printing_gathers_nothing(x, capfd):
    def printing(x):
        tf.print("printed", x, x[0], tf.reduce_mean(x), tf.sort(x, 0))
        return 2 * x

    output, plan = run_partitioned(printing, [x])
    np.testing.assert_array_equal(output, 2 * x)
    assert not plan.gathers
    assert "printed" in capfd.readouterr().err


@pytest.mark.slow(except_for=["uneven"])
def test_a_graph_that_cannot_be_partitioned_runs_on_the_whole_batch(x):
    def concatenated(x):
        return tf.TensorArray(x.dtype, 2).write(0, x).write(1, x * x).concat()

    plan = assert_equal_on_shards(concatenated, [x])
    assert "TensorArray" in plan.fallback_reason
    assert plan.sharded_fraction == 0
