"""A step is traced once, each segment is compiled once, and equal updates share a kernel."""

import os
import pathlib
import tempfile
from unittest import mock

import keras
import numpy as np
import pytest

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tests.support.xla.programs import recording
from tfdist.xla.rewriting import SEGMENT

if keras.__version__ < "3":
    pytest.skip("Keras 2 creates slots in its first trace, and retraces", allow_module_level=True)

WIDTH = 32  # gradients of up to 32 KiB are not packed into buckets


class Doubled(keras.layers.Layer):
    """User code, for which the step is traced on the global batch."""

    def call(self, x):
        return 2 * x


def train(depth, *, has_user_code=False, jit_compile=False):
    layers = [
        keras.layers.Dense(WIDTH, "tanh", kernel_initializer=keras.initializers.GlorotUniform(seed))
        for seed in range(depth)
    ]
    if has_user_code:
        layers.append(Doubled())
    model = keras.Sequential([keras.Input((WIDTH,)), *layers])
    model.compile(keras.optimizers.SGD(0.1, momentum=0.9), "mse", jit_compile=jit_compile)
    x = np.random.default_rng(0).normal(size=(16, WIDTH))
    for _ in range(2):
        model.fit(x, x, batch_size=8, epochs=2, shuffle=False, verbose=0)
    return np.concatenate([weight.ravel() for weight in model.get_weights()])


def train_and_count(dumps, depth, **options):
    """Returns the weights, and the HLO of each compilation."""
    pattern = f"*{SEGMENT}*before_optimizations.txt"
    earlier = set(dumps.glob(pattern))
    sgd = keras.optimizers.SGD
    spy = mock.patch.object(sgd, "update_step", autospec=True, side_effect=sgd.update_step)
    with recording() as traces, spy as update_step:
        weights = train(depth, jit_compile=True, **options)
    modules = [path.read_text() for path in set(dumps.glob(pattern)) - earlier]

    (functions,) = traces
    assert update_step.call_count == 2 * depth
    assert len(modules) == sum(name.startswith(SEGMENT) for name in functions)
    return weights, modules


@pytest.mark.slow
@on_ranks(Layout(processes=2, devices=1, launcher="mpi"))
def test_nothing_is_traced_or_compiled_twice():
    with tempfile.TemporaryDirectory() as folder:
        os.environ["XLA_FLAGS"] = f"--xla_dump_to={folder} --xla_dump_hlo_as_text"
        as_if_deep = mock.patch("tfdist.xla.segments._MIN_REPEATED_SLICES", 16)
        with as_if_deep, tfdist.HierarchicalStrategy().scope():
            weights, modules = train_and_count(pathlib.Path(folder), 10)
            train_and_count(pathlib.Path(folder), 1, has_user_code=True)

    assert len(modules) == 2
    # An offset into the bucket would give the update of each weight a kernel of its own.
    assert not any(f"f32[{WIDTH * WIDTH}]{{0}} slice(" in module for module in modules)
    expected = plain_reference("ten equal layers", lambda: train(10))
    np.testing.assert_allclose(weights, expected, atol=1e-5)
