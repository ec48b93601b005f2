"""A rank with one inter-op thread orders its operations itself, and trains like any other."""

import itertools
import os
from unittest import mock

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.step.single_thread import ancestors
from tests.support.training import assert_same_training, dense, some_data, train
from tests.support.xla.compiled_steps import on_two_hosts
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


@pytest.mark.slow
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


class Sine(keras.layers.Layer):
    def call(self, x):
        return tf.sin(x)


def graphs_with_barriers(strategy, layer, *, jit_compile):
    """Trains on batches of a static size, and returns the graphs that the step was traced into."""
    x, y = some_data(16)
    dataset = tf.data.Dataset.from_tensor_slices((x, y)).batch(8, drop_remainder=True)
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((6,)), dense(192, 1), layer, dense(192, 2), dense(1, 3)]
        )
        model.compile("sgd", "mse", jit_compile=jit_compile)

    graphs = set()
    group = group_of(strategy)
    step_barrier = group.step_barrier

    def record_graph(*args, **kwargs):
        graphs.add(tf.compat.v1.get_default_graph())
        return step_barrier(*args, **kwargs)

    with mock.patch.object(group, "step_barrier", record_graph):
        model.fit(dataset, shuffle=False, verbose=0)
    return graphs


@pytest.mark.essential
@pytest.mark.every_stack
@on_ranks(Layout(2, 1, "mpi"))
def test_the_forward_pass_waits_for_the_barrier():
    tf.config.threading.set_inter_op_parallelism_threads(1)
    for options, layer, jit_compile in (
        ({}, keras.layers.ReLU(), False),
        ({}, Sine(), False),
        ({}, Sine(), True),
        ({"partition_steps": False}, Sine(), False),
        ({"shard_weights": True}, Sine(), False),
    ):
        strategy = tfdist.HierarchicalStrategy(**options)
        graphs = graphs_with_barriers(strategy, layer, jit_compile=jit_compile)
        products = [op for graph in graphs for op in graph.get_operations() if op.type == "MatMul"]
        case = (options, layer.name, jit_compile)
        assert products, case
        for product in products:
            assert any("tfdist_barrier" in op.name for op in ancestors(product)), case


@pytest.mark.essential
@on_ranks(Layout(2, 2, "mpi"))
def test_ragged_and_sparse_arguments_wait_for_the_barrier_only_with_one_thread():
    num_threads = 1 + int(os.environ["OMPI_COMM_WORLD_RANK"])
    tf.config.threading.set_inter_op_parallelism_threads(num_threads)
    strategy = tfdist.HierarchicalStrategy()

    def shard(context):
        rows = tf.ragged.constant([[1.0], [2.0, 3.0]])
        return rows, (2 * rows).to_sparse()

    def step(ragged, sparse):
        return tf.sin(ragged.values) + tf.sin(sparse.values)

    shards = strategy.experimental_distribute_values_from_function(shard)
    run = tf.function(lambda shards: strategy.run(step, shards))
    graph = run.get_concrete_function(shards).graph
    sines = [op for op in graph.get_operations() if op.type == "Sin"]
    waits = [any("tfdist_barrier" in op.name for op in ancestors(sine)) for sine in sines]
    assert waits == [num_threads == 1] * 4


@pytest.mark.essential
@on_ranks(Layout(2, 1, "mpi"))
def test_the_initializer_of_a_new_variable_does_not_run_the_barrier():
    tf.config.threading.set_inter_op_parallelism_threads(1)
    strategy = tfdist.HierarchicalStrategy()
    x = tf.constant([1.0, 2.0])
    variables = []
    initial_values = []

    def step(x):
        if not variables:
            initial_values.append(tf.square(x))
            variables.append(tf.Variable(initial_values[0]))
        return variables[0] + x

    run = tf.function(lambda: strategy.run(step, (x,)))
    assert run().numpy().tolist() == [2.0, 6.0]
    assert not any("tfdist_barrier" in op.name for op in ancestors(initial_values[0].op))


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
