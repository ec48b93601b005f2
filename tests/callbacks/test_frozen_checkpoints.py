"""`CheckpointAndResume` stores the frozen weights of a LoRA run once."""

import os
import pathlib
import shutil
import signal

import keras
import numpy as np
import pytest

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tests.support.references import plain_reference
from tests.support.state.stored import load
from tests.support.steps import KERAS_3
from tfdist.callbacks import CheckpointAndResume

pytestmark = pytest.mark.skipif(not KERAS_3, reason="Keras 2 has no LoRA")
FROZEN_BYTES = 4 * 1024 * 512
X = np.random.default_rng(0).normal(size=(4, 1024)).astype("float32")


def train(epochs, *callbacks):
    """Returns the weights; a callback changes the frozen kernel before the fourth epoch."""
    keras.utils.set_random_seed(0)
    layer = keras.layers.Dense(512, lora_rank=2)
    model = keras.Sequential([keras.Input((1024,)), layer])
    model.compile(keras.optimizers.SGD(0.1, momentum=0.9), "mse")

    def change(epoch, logs):
        if epoch == 3:
            layer._kernel.assign(layer._kernel.numpy() / 2)

    changing = keras.callbacks.LambdaCallback(on_epoch_begin=change)
    callbacks = [*callbacks, changing]
    model.fit(X, X[:, :512], 4, epochs, verbose=0, shuffle=False, callbacks=callbacks)
    return model.get_weights()


def copies_in(folder):
    sizes = {path.stat().st_ino: path.stat().st_size for path in pathlib.Path(folder).iterdir()}
    return round(sum(sizes.values()) / FROZEN_BYTES)


def assert_as_plain_keras(weights, epochs):
    expected = plain_reference(("frozen checkpoints", epochs), lambda: train(epochs))
    for ours, plain in zip(weights, expected, strict=True):
        np.testing.assert_allclose(ours, plain, rtol=0, atol=1e-5)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_sharded_run_stores_them_once_and_notices_a_change():
    strategy = tfdist.distribute(shard_weights=True)
    for epochs, copies in ((2, 1), (3, 1), (4, 2)):
        train(epochs, CheckpointAndResume("run"))
        assert copies_in("run") == copies
    if strategy.is_chief:
        shutil.copytree("run", "copy", ignore=shutil.ignore_patterns("epoch-000003.*"))
    strategy.barrier()
    assert_as_plain_keras(train(5, CheckpointAndResume("copy")), 5)


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(0,)))
def test_an_elastic_job_replaces_the_files_of_a_lost_chief():
    def kill(epoch, logs):
        if epoch == 1 and this_rank() == 0:
            os.kill(os.getpid(), signal.SIGKILL)

    tfdist.distribute(shard_weights=True)
    killing = keras.callbacks.LambdaCallback(on_epoch_begin=kill)
    weights = train(3, CheckpointAndResume("run", incremental=True), killing)
    assert_as_plain_keras(weights, 3)
    about, arrays = load("run")
    (name,) = about["frozen"]["digests"]
    assert any(np.array_equal(arrays[name], weight) for weight in weights)
    assert copies_in("run") == 1


def test_an_incremental_run_stores_them_once(tmp_path):
    with tfdist.HierarchicalStrategy(["CPU:0"]).scope():
        stopping = keras.callbacks.EarlyStopping("loss", patience=9, restore_best_weights=True)
        train(3, CheckpointAndResume(tmp_path, keep=3, incremental=True), stopping)
        assert copies_in(tmp_path) == 2  # one among the best weights
        assert_as_plain_keras(train(5, CheckpointAndResume(tmp_path, incremental=True)), 5)
