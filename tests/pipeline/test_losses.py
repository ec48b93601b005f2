"""Losses that look at more than one sample, in pipelines: with "gpipe", the weights are the plain
model's.
"""

import os

import keras
import numpy as np
import pytest

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.integration.losses import dice, ignoring, LOSSES, neighbours, WEIGHTS
from tests.support.pipeline.pipeline_model import assert_close
from tests.support.references import plain_reference, tfdist_reference
from tests.support.training import dense
from tfdist.errors import UnsupportedError
from tfdist.pipeline import PipelineModel

SAMPLES = 24  # each rank has whole pairs of samples
X = np.random.default_rng(0).normal(size=(SAMPLES, 5)).astype("float32")
ONE_HOT = LOSSES["per sample"]()[1][:SAMPLES]
CLASSES = LOSSES["ignored labels"]()[1][:SAMPLES]
CASES = {
    "one number": (lambda: dice, ONE_HOT, None),
    "samples that are compared": (lambda: neighbours, ONE_HOT, None),
    "ignored labels, weighted": (ignoring, CLASSES, WEIGHTS[:SAMPLES]),
    "a sum": (lambda: keras.losses.MeanSquaredError(reduction="sum"), ONE_HOT, None),
}


def plain():
    return keras.Sequential(
        [keras.Input((5,)), *(dense(4, seed, activation="tanh") for seed in range(3)), dense(3, 9)]
    )


def trained(model, name, **kwargs):
    loss, labels, weights = CASES[name]
    model.compile(keras.optimizers.SGD(0.05), loss(), **kwargs)
    history = model.fit(
        X, labels, sample_weight=weights, batch_size=8, epochs=2, shuffle=False, verbose=0
    ).history
    return model.get_weights(), history["loss"]


def assert_trains_as_plain(scope, name):
    expected = plain_reference(f"loss in a pipeline: {name}", lambda: trained(plain(), name))
    with scope:
        model = PipelineModel(plain(), None, "gpipe", 2, "parameters")
        weights, losses = trained(model, name)
    np.testing.assert_allclose(losses, expected[1], rtol=1e-4, err_msg=name)
    for mine, other in zip(weights, expected[0], strict=True):
        np.testing.assert_allclose(mine, other, atol=1e-5, err_msg=name)


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_a_loss_is_that_of_the_whole_batch():
    strategy = tfdist.HierarchicalStrategy(pipelined=True)
    for name in CASES:
        assert_trains_as_plain(strategy.scope(), name)


@pytest.mark.slow
@on_ranks(Layout(3, 1, "mpi"))
def test_all_stages_join_each_all_reduce_of_a_loss():
    def results(devices, schedule, steps):
        model = PipelineModel(plain(), devices, schedule, 4, "parameters")
        weights, losses = trained(model, "ignored labels, weighted", steps_per_execution=steps)
        return [losses, *weights]

    ranks = int(os.environ["OMPI_COMM_WORLD_SIZE"])
    strategy = tfdist.HierarchicalStrategy(pipelined=ranks)
    for case in (("1f1b", 1), ("stash", 3)):
        with strategy.scope():
            actual = results(None, *case)
        assert_close(
            actual,
            tfdist_reference(
                f"ignored labels: {ranks} stages, {case[0]}",
                lambda case=case: results(["CPU:0"] * ranks, *case),
            ),
        )


class Tied(keras.layers.Layer):
    """The transpose of another layer, which its config leaves out."""

    def __init__(self, other):
        super().__init__()
        self.other = other

    def get_config(self):
        return {}

    def call(self, x):
        if hasattr(keras, "ops"):
            return x @ keras.ops.transpose(self.other.kernel)
        return keras.backend.dot(x, keras.backend.transpose(self.other.kernel))


def test_layers_that_share_weights_are_named():
    first = keras.layers.Dense(3, use_bias=False, name="first")
    model = keras.Sequential([keras.Input((5,)), first, Tied(first)])
    with refused(UnsupportedError, owner="first", weight=...) as caught:
        PipelineModel(model, 1)
    assert caught.value.received["layer"].startswith("tied")
