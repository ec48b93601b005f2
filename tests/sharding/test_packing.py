"""On devices, the weights of a block share their messages; here the devices are CPUs."""

import os

import keras
import pytest

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.references import tfdist_reference
from tests.support.sharding.weight_sharding import check, sharding
from tests.support.training import dense, init, some_data
from tfdist._compat.keras_version import KERAS_3

WIDTH = 7
NUM_LAYERS = 9
LAYER_BYTES = 4 * (WIDTH + 1) * WIDTH


def on_devices():
    """Three layers fill a block."""
    os.environ["TFDIST_COLLECTIVES"] = "device"
    return sharding(fusion_bytes=3 * LAYER_BYTES // 2)


def stack():
    layers = [dense(WIDTH, seed, activation="tanh") for seed in range(NUM_LAYERS)]
    return keras.Sequential([keras.Input((6,)), *layers, dense(1, NUM_LAYERS)])


def momentum():
    return keras.optimizers.SGD(0.1, 0.9, global_clipnorm=0.5)


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow"))
def test_a_block_takes_one_message_in_each_direction():
    _, messages = check(on_devices(), stack, momentum, some_data(16), fit={"batch_size": 8})
    # A rank sends 28 elements of a kernel and 4 of a bias, with padding; 14 and 4 of the first and
    # last kernels. The backward pass needs no biases, and still has the third block.
    lengths = [18 + 2 * 32, 3 * 32, 3 * 32, 4 + 3 * 28, 2 * 28]
    assert messages["all_gather"][:5] == [(3, length) for length in lengths], messages
    before_update = messages["order"][: messages["order"].index("all_gather_numbers")]
    assert sorted(before_update) == ["all_gather"] * 5 + ["reduce_scatter"] * 3, messages


class Shared(keras.Model):
    """It uses one layer twice, adapts another, and has weights of two compute dtypes."""

    def __init__(self):
        super().__init__()
        self.stack = [dense(6, seed, activation="tanh") for seed in range(8)]
        self.half = dense(6, 8, dtype="mixed_float16", kernel_regularizer="l2")
        self.last = dense(1, 9)
        self(some_data(1)[0])
        if KERAS_3:
            self.stack[3].enable_lora(2, a_initializer=init(5), b_initializer=init(6))

    def call(self, x):
        for layer in (*self.stack[:5], self.half, *self.stack[5:], self.stack[0]):
            x = layer(x)
        return self.last(x)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"))
def test_shared_layers_and_loss_scaling_with_xla():
    check(
        on_devices(),
        Shared,
        lambda: tfdist.mixed_precision.LossScaleOptimizer(momentum(), initial_scale=4.0),
        tolerance=1e-3,
        reference=tfdist_reference,
        jit_compile=KERAS_3,
    )
