"""Gradients and the loss in one bucket, by either way of packing."""

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.training import assert_same_training, dense, some_data, train
from tfdist.comm.reducers.packing import join, Packer
from tfdist.errors import InvalidArgumentError
from tfdist.xla.compiler import run_compiled
from tfdist.xla.rewriting import SEGMENT


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_small_and_large_tensors_of_several_devices():
    strategy = tfdist.HierarchicalStrategy()
    # TensorFlow concatenates the tensors of the first, and NumPy those of the second.
    for width in (128, 512):

        def build(width=width):
            return keras.Sequential(
                [keras.Input((width,)), dense(width, 1, activation="tanh"), dense(1, 2)]
            )

        data = some_data(16, width)
        fit = {"batch_size": 8}
        assert_same_training(
            train(strategy, build, data, fit=fit, optimizer=lambda: "sgd", loss=lambda: "mse")
        )


@pytest.mark.slow
@pytest.mark.parametrize("length", [16, 2**16])
def test_xla_concatenates_no_message_on_a_cpu(length):
    packer = Packer()

    @tf.function(autograph=False)
    def pack(x):
        def step():
            return packer.pack([[2 * x], [3 * x]]), join([2 * x, 3 * x])

        return run_compiled(step, ["CPU:0"], True, pytest.fail)

    x = tf.ones([length, 1])
    for message in pack(x):
        assert message.numpy().tolist() == [2] * length + [3] * length

    compiled = set()
    for function in pack.get_concrete_function(x).graph.as_graph_def().library.function:
        if function.signature.name.startswith(SEGMENT):
            compiled.update(node.op for node in function.node_def)
    assert "Mul" in compiled
    assert "ConcatV2" not in compiled


@pytest.mark.parametrize("length", [1, 2**16])
def test_values_with_different_numbers_of_copies_are_refused(length):
    with refused(InvalidArgumentError, copies=[2, 1]):
        Packer().pack([[tf.ones(length)] * 2, [tf.ones(length)]])
