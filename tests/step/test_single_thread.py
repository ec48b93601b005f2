"""A rank with one inter-op thread orders its operations itself, and trains like any other."""

import itertools
import os

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.harness import Layout, on_ranks
from tests.training import assert_same_training, dense, some_data, train
from tests.xla.test_compiled_steps import on_two_hosts
from tfdist.comm.process_group import group_of
from tfdist.step.update_order import after_previous_update

SMALL_BUCKETS = {"fusion_bytes": 2**17}


def wide():
    layers = [dense(192, seed, activation="tanh") for seed in (1, 2, 3)]
    return keras.Sequential([keras.Input((6,)), *layers, dense(1, 4)])


def assert_trains_like_one_process(strategy, **options):
    def adam():
        return keras.optimizers.Adam(epsilon=1e-3)

    options = {"optimizer": adam, "loss": lambda: "mse", **options}
    assert_same_training(train(strategy, wide, some_data(17), fit={"batch_size": 8}, **options))


def ancestors(op):
    visited = set()
    waiting = [op]
    while waiting:
        op = waiting.pop()
        parents = {*op.control_inputs, *(tensor.op for tensor in op.inputs)}
        waiting += parents - visited
        visited |= parents
    return visited


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_ranks_may_differ_in_their_threads():
    num_threads = 1 + int(os.environ["OMPI_COMM_WORLD_RANK"])
    tf.config.threading.set_inter_op_parallelism_threads(num_threads)
    for options in ({}, {"shard_optimizer": True}, {"shard_weights": True}):
        strategy = tfdist.HierarchicalStrategy(**SMALL_BUCKETS, **options)
        assert group_of(strategy).is_serial == (num_threads == 1)
        assert_trains_like_one_process(strategy)
    assert_trains_like_one_process(on_two_hosts(**SMALL_BUCKETS), jit_compile=lambda: True)


@on_ranks(Layout(2, 1, "mpi"))
def test_on_one_host_no_bucket_is_sent_before_all_are_computed():
    tf.config.threading.set_inter_op_parallelism_threads(1)
    group = group_of(tfdist.HierarchicalStrategy(**SMALL_BUCKETS))
    group._executor.fills_buckets = True  # whatever the cores of this machine

    @tf.function
    def all_reduce(x):
        return group.all_reduce([[tf.sin(x)], [tf.cos(x)]])

    x = tf.zeros([2**15])
    assert [float(total[0]) for total in all_reduce(x)] == [0, 2]
    first = all_reduce.get_concrete_function(x).graph.get_operation_by_name("tfdist.reduce.1")
    assert {"Sin", "Cos"} <= {op.type for op in ancestors(first)}


def test_large_variables_are_updated_one_after_another():
    variables = [tf.Variable(tf.zeros([2**15])) for _ in range(3)]

    @tf.function
    def update(gradient):
        for variable in variables:
            with after_previous_update(variable):
                variable.assign_sub(tf.square(gradient))

    function = update.get_concrete_function(tf.ones([2**15]))
    first, *later = (op for op in function.graph.get_operations() if op.type == "Square")
    for earlier, following in itertools.pairwise([first, *later]):
        assert earlier in ancestors(following)
