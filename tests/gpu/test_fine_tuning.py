"""LoRA on GPUs, with sharded weights, recomputed activations and checkpoints."""

import contextlib

import keras
import numpy as np
import pytest

from tests.gpu.launch import in_plain_process, on_gpus
from tests.support.harness import Layout

FROZEN_BYTES = 4 * 1024 * 512
X = np.random.default_rng(0).normal(size=(4, 1024)).astype("float32")


def train(scope, *callbacks):
    keras.utils.set_random_seed(0)
    with scope:
        layer = keras.layers.Dense(512, "tanh", lora_rank=2, name="block")
    model = keras.Sequential([keras.Input((1024,)), layer])
    model.compile(keras.optimizers.SGD(0.1), "mse")
    model.fit(X, X[:, :512], 4, epochs=3, shuffle=False, verbose=0, callbacks=list(callbacks))
    return model.get_weights()


def train_plainly():
    return train(contextlib.nullcontext())


def train_sharded(folder):
    import tfdist

    tfdist.distribute(shard_weights=True)
    scope = keras.RematScope("list_of_layers", layer_names=["block"])
    return train(scope, tfdist.callbacks.CheckpointAndResume(folder))


@pytest.mark.skipif(not hasattr(keras, "RematScope"), reason="it needs Keras 3.9")
def test_a_rematerialized_layer_trains_and_its_frozen_kernel_is_stored_once(tmp_path):
    weights, _ = on_gpus(Layout(2, 1, "mpi"), train_sharded, str(tmp_path))
    for ours, plain in zip(weights, in_plain_process(train_plainly), strict=True):
        np.testing.assert_allclose(ours, plain, rtol=0, atol=1e-5)
    sizes = {path.stat().st_ino: path.stat().st_size for path in tmp_path.iterdir()}
    assert round(sum(sizes.values()) / FROZEN_BYTES) == 1
