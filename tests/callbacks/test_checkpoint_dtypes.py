"""Checkpoints of variables whose dtype NumPy does not have by itself."""

import io
import json
import pathlib

import keras
import ml_dtypes
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.state.stored import at_epoch, load, save
from tests.support.training import some_data
from tfdist.callbacks import CheckpointAndResume
from tfdist.errors import CheckpointError
from tfdist.state.checkpoint_file import unpack
from tfdist.state.training_state import with_dtype

DTYPES = ["bfloat16", "float8_e4m3fn", "float8_e5m2"]


def values(dtype):
    return np.array([[1, -2], [3, 0]]).astype(getattr(ml_dtypes, dtype))


def as_1_0_0_wrote(array):
    buffer = io.BytesIO()
    np.savez(
        buffer, v0=array, __about__=np.frombuffer(json.dumps({"format": 3}).encode(), np.uint8)
    )
    return unpack(buffer.getvalue(), {})["v0"]


@pytest.mark.parametrize("dtype", [*DTYPES, "int4"])
def test_a_file_keeps_the_dtype(dtype, tmp_path):
    arrays = {"matrix": values(dtype).T, "scalar": values(dtype)[0, :1].reshape(())}
    save(tmp_path, at_epoch(1), arrays)
    _, read = load(tmp_path)
    for name, array in arrays.items():
        assert (read[name].dtype, read[name].shape, read[name].tobytes()) == (
            array.dtype,
            array.shape,
            array.tobytes(),
        )


@pytest.mark.parametrize("dtype", DTYPES)
def test_a_file_that_names_no_dtype_takes_that_of_the_variable(dtype):
    read = with_dtype(as_1_0_0_wrote(values(dtype)), tf.Variable(values(dtype), trainable=False))
    assert (read.dtype, read.tobytes()) == (values(dtype).dtype, values(dtype).tobytes())


def test_bytes_are_never_taken_for_another_dtype():
    half = tf.Variable(np.zeros((2, 2), np.float16))
    np.testing.assert_array_equal(
        with_dtype(as_1_0_0_wrote(values("bfloat16")), half), [[1, -2], [3, 0]]
    )
    with refused(CheckpointError, dtype="int8"):
        with_dtype(as_1_0_0_wrote(values("float8_e4m3fn")), tf.Variable(np.zeros((2, 2), np.int8)))


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_bfloat16_training_resumes_exactly():
    """Each rank writes its part of a sharded optimizer's state."""
    strategy = tfdist.HierarchicalStrategy(shard_optimizer=True)

    def train(epochs, callbacks):
        keras.utils.set_random_seed(0)
        with strategy.scope():
            layers = [keras.layers.Dense(units, dtype="bfloat16") for units in (4, 1)]
            model = keras.Sequential([keras.Input((6,)), *layers])
            model.compile(keras.optimizers.SGD(0.05, momentum=0.9), "mse")
        history = model.fit(
            *some_data(),
            batch_size=12,
            epochs=epochs,
            shuffle=False,
            verbose=0,
            callbacks=callbacks,
        )
        return history.epoch, [weight.tobytes() for weight in model.get_weights()]

    _, uninterrupted = train(2, [CheckpointAndResume("run", restore_history=False)])
    if strategy.is_chief:
        pathlib.Path("run/epoch-000002.tfdist").unlink()
    assert train(2, [CheckpointAndResume("run", restore_history=False)]) == ([1], uninterrupted)
