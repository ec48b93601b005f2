"""`tf_keras` and KerasHub on GPUs.

A process chooses its Keras once, so this module imports none.
"""

import importlib
import importlib.util
import sys

import numpy as np
import pytest

from tests.gpu.launch import in_plain_process, on_gpus
from tests.support.harness import Layout
from tests.support.preloaded import LEGACY_KERAS
from tests.support.references import cached


def fit(model, *data, **arguments):
    """Returns the flat weights after two epochs from fixed ones, followed by the losses."""
    random = np.random.default_rng(0)
    model.set_weights(
        [
            random.normal(0, 0.2, weight.shape) if weight.ndim > 1 else weight
            for weight in model.get_weights()
        ]
    )
    history = model.fit(*data, epochs=2, shuffle=False, verbose=0, **arguments).history
    return np.concatenate([*(weight.ravel() for weight in model.get_weights()), history["loss"]])


def train_tf_keras(jit_compile):
    keras = importlib.import_module("tf_keras")
    layers = [
        keras.layers.Embedding(9, 4),
        keras.layers.Flatten(),
        keras.layers.Dense(8, "tanh"),
        keras.layers.Dense(3),
    ]
    model = keras.Sequential([keras.Input((3,), dtype="int32"), *layers])
    optimizer = keras.mixed_precision.LossScaleOptimizer(keras.optimizers.Adam(0.01))
    model.compile(optimizer, "mse", metrics=["mae"], jit_compile=jit_compile)
    x = np.random.default_rng(0).integers(9, size=(17, 3), dtype="int32")
    return fit(model, x, np.sin(x), batch_size=8)


def train_gpt2(jit_compile):
    keras = importlib.import_module("keras")
    tiny = importlib.import_module("tests.hub.tiny")
    model = tiny.causal_lm()
    # The bias of the attention keys has a gradient of zero, whose rounding errors a small epsilon
    # would turn into full steps.
    optimizer = keras.optimizers.Adam(0.01, epsilon=1e-3)
    model.compile(
        optimizer,
        keras.losses.SparseCategoricalCrossentropy(from_logits=True),
        jit_compile=jit_compile,
    )
    x = tiny.inputs()
    return fit(
        model, x, np.roll(x["token_ids"], -1, 1), sample_weight=x["padding_mask"], batch_size=7
    )


def distributed(train, jit_compile, options):
    strategy = importlib.import_module("tfdist").distribute(**options)
    assert "(NCCL)" in strategy.gradient_path
    return train(jit_compile)


def plain(train):
    result = train(jit_compile=False)
    assert "tfdist" not in sys.modules
    return result


@pytest.mark.skipif(not importlib.util.find_spec("tf_keras"), reason="needs tf_keras")
@pytest.mark.parametrize(
    ("layout", "mode"),
    [(Layout(2, 2, "mpi"), "graph"), (Layout(2, 1, "tensorflow"), "xla")],
    ids=str,
)
def test_tf_keras(layout, mode):
    expected = cached(
        "tf_keras", lambda: in_plain_process(plain, train_tf_keras, legacy_keras=True)
    )
    for result in on_gpus(
        layout, distributed, train_tf_keras, mode == "xla", {}, environ=LEGACY_KERAS
    ):
        np.testing.assert_allclose(result, expected, rtol=0, atol=1e-5)


@pytest.mark.skipif(not importlib.util.find_spec("tf_keras"), reason="needs tf_keras")
def test_tf_keras_steps_with_xla_and_sharded_weights():
    steps = importlib.import_module("tests.compat.tf_keras_steps")
    on_gpus(Layout(2, 2, "mpi"), steps.check_steps, environ=LEGACY_KERAS)


@pytest.mark.skipif(not importlib.util.find_spec("keras_hub"), reason="needs KerasHub")
@pytest.mark.parametrize(
    ("layout", "jit_compile", "options"),
    [
        (Layout(1, 2), True, {}),
        (Layout(2, 1, "mpi"), False, {"shard_weights": True, "fusion_bytes": 0}),
    ],
    ids=["xla", "shard_weights"],
)
def test_keras_hub(layout, jit_compile, options):
    expected = cached("gpt2", lambda: in_plain_process(plain, train_gpt2))
    for result in on_gpus(layout, distributed, train_gpt2, jit_compile, options):
        np.testing.assert_allclose(result, expected, rtol=0, atol=1e-5)
