"""Each sharding rule is applied, and gives the values and gradients of the global batch."""

import numpy as np
import pytest
import tensorflow as tf

from tests.spmd.comparison import assert_equal_on_shards, BATCH_SIZES, Comparison, floats
from tests.spmd.rule_cases import DRAWS, GROUPS, LINEAR
from tests.spmd.simulation import run_partitioned
from tfdist.graph.markers import mark
from tfdist.spmd.markers import Seed
from tfdist.spmd.placement import is_sum
from tfdist.spmd.rules import RULES
from tfdist.spmd.scheduling import walk

NEED_A_GPU = {"CudnnRNNBackpropV3", "CudnnRNNV3"}
FAST_GROUPS = {"activations", "convolutions", "indexing", "products", "reductions", "reshaping"}
VARIANTS = ["uneven", pytest.param("empty", marks=pytest.mark.slow)]


def draw(variant, *shape):
    return floats(*shape, low=0.1, high=0.9).draw(np.random.default_rng(0), BATCH_SIZES[variant])


def sharded_types(plan):
    """Returns the operation types that run on shards by their rule."""
    nodes = walk(plan.block)
    return plan.rules & {node.op.type for node in nodes if node.layouts[0].batch is not None}


def group_parameter(name):
    return name if name in FAST_GROUPS else pytest.param(name, marks=pytest.mark.slow)


def test_every_rule_has_a_case():
    covered = {"Range", *DRAWS, *NEED_A_GPU}
    for group in GROUPS.values():
        covered |= group.types
    assert covered == set(RULES)


def test_every_linearity_has_a_case():
    assert set(LINEAR) == {op_type for op_type, rule in RULES.items() if rule.linear}


@pytest.mark.slow
@pytest.mark.parametrize("variant", VARIANTS)
@pytest.mark.parametrize("name", [group_parameter(name) for name in GROUPS])
def test_equal_on_shards(name, variant):
    group = GROUPS[name]
    plan = assert_equal_on_shards(group.run, [draw(variant, *group.sample_shape)])
    assert group.types - sharded_types(plan) == set()


@pytest.mark.slow
@pytest.mark.parametrize("variant", VARIANTS)
def test_linear_operations_run_on_partial_sums(variant):
    def run(x):
        return [function(tf.reduce_sum(x - 0.5, 0)) for function in LINEAR.values()]

    plan = Comparison(run, [draw(variant, 2, 2)], differentiable=False).check()
    for op_type in LINEAR:
        layouts = [node.layouts[0] for node in walk(plan.block) if node.op.type == op_type]
        for inputs in RULES[op_type].linear:
            assert any(all(map(is_sum, layout.inputs[inputs])) for layout in layouts), op_type


@pytest.mark.slow
@pytest.mark.parametrize("variant", VARIANTS)
def test_a_range_counts_the_global_batch(variant):
    def weighted(x):
        return x * tf.cast(tf.range(tf.shape(x)[0]), x.dtype)

    plan = assert_equal_on_shards(weighted, [draw(variant)])
    assert "Range" in plan.rules
    assert not plan.gathers


@pytest.mark.slow(except_for=["uneven"])
@pytest.mark.parametrize("variant", VARIANTS)
def test_each_replica_draws_other_numbers(variant):
    def noisy(x):
        (seed,) = mark([tf.constant([1, 2])], Seed())
        return [x + tf.cast(function(tf.shape(x), seed), x.dtype) for function in DRAWS.values()]

    zeros = np.zeros_like(draw(variant, 1000))
    outputs, plan = run_partitioned(noisy, [zeros], global_randomness=False)
    assert set(DRAWS) <= sharded_types(plan)
    for noise in outputs:
        assert np.unique(noise, axis=0).shape == zeros.shape
        assert abs(noise.mean()) < 0.15
        assert 0.75 < noise.std() < 1.1


def test_incompatible_shapes_are_unequal():
    assert_equal_on_shards(lambda x: x == tf.constant([1.0, 2.0]), [draw("uneven", 3)])
