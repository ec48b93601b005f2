"""The end of a dataset changes no state, even where it is found by a step that fails, as before
Keras 3.16.
"""

import contextlib
import os
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.training import dense, some_data
from tfdist._compat.variables import copies, unwrap
from tfdist.compression import PowerSGD
from tfdist.graph.copying import create_like
from tfdist.graph.read_order import read_in_order
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import DGC, GradientAccumulation, KFAC, LARS, RMSpropToSGD


def sgd():
    return keras.optimizers.SGD(0.01, momentum=0.9)


def adamw():
    return keras.optimizers.AdamW(0.01, weight_decay=0.1)


def accumulation():
    return GradientAccumulation(sgd(), 3)


def kfac():
    return KFAC(factor_update_steps=2, inverse_update_steps=4)


def error_of_unknown_length(optimizer=sgd, width=8, **settings):
    """The largest difference of a weight from that of the same batches with a known length."""
    # For compression.
    with mock.patch("socket.gethostname", return_value=f"host{os.environ['OMPI_COMM_WORLD_RANK']}"):
        strategy = tfdist.HierarchicalStrategy(**settings)
    return error_under(strategy, optimizer, width)


def error_under(strategy, optimizer, width=8):
    samples = tf.data.Dataset.from_tensor_slices(some_data(32))
    weights = []
    for data in (samples, samples.filter(lambda x, y: True)):
        with strategy.scope():
            model = keras.Sequential(
                [keras.Input((6,)), dense(width, 1, activation="tanh"), dense(1, 2)]
            )
            model.compile(optimizer(), "mse")
        # The batch size is a constant.
        model.fit(data.batch(8, drop_remainder=True), epochs=2, shuffle=False, verbose=0)
        weights.append(np.concatenate([weight.ravel() for weight in model.get_weights()]))
    return np.abs(weights[0] - weights[1]).max()


def assert_no_errors(**cases):
    errors = {name: error_of_unknown_length(**arguments) for name, arguments in cases.items()}
    assert all(error < 1e-6 for error in errors.values()), errors


# Keras 3.15 says so at the regular end too.
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Your input ran out of data")
@pytest.mark.parametrize("optimizer", [accumulation, kfac])
def test_our_optimizers_skip_the_end_without_a_strategy(optimizer):
    assert error_under(tf.distribute.get_strategy(), optimizer) < 1e-6


class CustomStep(keras.Sequential):
    def train_step(self, data):
        return super().train_step(data)


@pytest.mark.slow
@pytest.mark.every_stack(only=["none-1x2"])
@on_ranks(Layout(1, 2))
def test_the_end_decays_no_weights_on_any_device():
    data = tf.data.Dataset.from_tensor_slices(some_data(24)).batch(8)
    strategy = tfdist.HierarchicalStrategy()
    unknown = data.filter(lambda x, y: True)

    def build(kind=keras.Sequential, **arguments):
        model = kind([keras.Input((6,)), dense(1, 1)])
        model.compile(adamw(), "mse", **arguments)
        return model

    def fit(model):
        model.fit(unknown, shuffle=False, verbose=0)

    def custom_loop(model, wrap=lambda function: function):
        def step(x, y):
            with tf.GradientTape() as tape:
                loss = tf.nn.compute_average_loss((model(x) - y) ** 2)
            model.optimizer.apply_gradients(zip(tape.gradient(loss, model.weights), model.weights))

        batches = iter(strategy.experimental_distribute_dataset(unknown))
        train_step = wrap(lambda batch: strategy.run(step, batch))
        run = tf.function(lambda: train_step(next(batches)))
        with contextlib.suppress(tf.errors.OutOfRangeError):
            while True:
                run()

    def nested_functions(model):
        custom_loop(model, tf.function)

    (plain := build()).fit(data, shuffle=False, verbose=0)
    fits = [(fit, arguments) for arguments in ({}, {"jit_compile": True}, {"kind": CustomStep})]
    for train, arguments in (*fits, (custom_loop, {}), (nested_functions, {})):
        with strategy.scope():
            model = build(**arguments)
        train(model)
        assert [int(copy) for copy in copies(unwrap(model.optimizer.iterations))] == [3, 3], (
            train,
            arguments,
        )
        for copy in copies(unwrap(model.weights[0])):
            np.testing.assert_allclose(copy.numpy(), plain.get_weights()[0], atol=1e-6)


@pytest.mark.every_stack
def test_a_copied_operation_waits_for_the_batch():
    counter = tf.Variable(0)
    traced = tf.function(lambda: counter.assign_add(1)).get_concrete_function().graph
    (increment,) = [op for op in traced.get_operations() if op.type == "AssignAddVariableOp"]

    def step(batches):
        batch = read_in_order(batches.get_next)
        copy = create_like(increment, [counter.handle, tf.constant(1)])
        assert batch.op in copy.control_inputs

    with pytest.raises(tf.errors.OutOfRangeError):
        tf.function(step, autograph=False)(iter(tf.data.Dataset.range(0)))
    assert counter.numpy() == 0


def test_a_variable_may_be_created_after_a_read():
    created = []

    @tf.function
    def step(batches):
        batch = next(batches)
        if not created:
            created.append(tf.Variable(tf.random.normal([1])))
        return batch

    batches = iter(
        tfdist.HierarchicalStrategy(devices=["CPU:0"]).experimental_distribute_dataset(
            tf.data.Dataset.range(4).batch(2)
        )
    )
    assert step.get_concrete_function(batches)(batches).numpy().tolist() == [0, 1]


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_the_end_lets_earlier_steps_of_a_function_finish():
    strategy = tfdist.HierarchicalStrategy()
    with strategy.scope():
        model = keras.Sequential([keras.Input((6,)), dense(300, 1)])
        optimizer = adamw()
        optimizer.build(model.weights)

    def step(x, y):
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(model(x))
        optimizer.apply_gradients(zip(tape.gradient(loss, model.weights), model.weights))

    two_steps = tf.function(lambda batches: [strategy.run(step, next(batches)) for _ in range(2)])
    data = strategy.experimental_distribute_dataset(
        tf.data.Dataset.from_tensor_slices(some_data(24)).batch(8)
    )
    for _ in range(6):
        two_steps(batches := iter(data))
        with pytest.raises(tf.errors.OutOfRangeError):
            two_steps(batches)
    assert [int(copy) for copy in copies(unwrap(optimizer.iterations))] == [18, 18]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_the_end_counts_as_no_step():
    assert_no_errors(
        accumulation={"optimizer": accumulation},
        kfac={"optimizer": kfac},
        diloco={"sync": tfdist.sync.DiLoCo(2)},
        powersgd={"compression": PowerSGD(rank=1, start_step=6), "width": 1024},
    )


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_the_end_changes_no_state():
    assert_no_errors(
        lars={"optimizer": lambda: LARS(0.1, trust_coefficient=0.2)},
        dgc={
            "optimizer": lambda: DGC(
                0.05, sparsity=0.7, rampup=(0.6,), rampup_steps=6, dense_below=8
            )
        },
        rmsprop_to_sgd={"optimizer": lambda: RMSpropToSGD(0.05, rmsprop_rate=0.01)},
        loss_scale={
            "optimizer": lambda: LossScaleOptimizer(
                sgd(), initial_scale=2.0, dynamic_growth_steps=5
            )
        },
        int8={"compression": "int8", "width": 1024},
        powersgd={"compression": PowerSGD(rank=1, warm_start=False), "width": 1024},
        local_sgd={"sync": tfdist.sync.LocalSGD(2, start_step=6)},
        sharded={"optimizer": adamw, "shard_weights": True, "width": 4096},
        staleness={"sync": tfdist.sync.BoundedStaleness(0)},
    )
