"""The checkpoint of a pipeline that ignored `trainable` resumes, and each weight keeps its own optimizer state."""

import numpy as np
import pytest
import tensorflow as tf

from tests.compat import cases, frozen_pipeline
from tests.compat.releases import unpack
from tfdist.errors import CheckpointError


def plain_weights():
    """Two epochs with the weights that the old release trained, and one with those that the script asks for."""
    model, optimizer = frozen_pipeline.network(), frozen_pipeline.adam()
    before = list(model.trainable_weights)
    after = list(frozen_pipeline.with_changes(model).trainable_weights)
    model.trainable = True
    optimizer.build(model.weights)
    for trained in (before, before, after):
        for x, y in cases.dataset():
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean(tf.square(model(x) - y))
            optimizer.apply_gradients(list(zip(tape.gradient(loss, trained), trained)))
    return frozen_pipeline.weights(model)


@pytest.mark.parametrize("release", ["0.1.0", "1.0.0"])
def test_it_resumes_as_a_plain_model_would(release, tmp_path, caplog):
    model = frozen_pipeline.train(unpack(f"frozen_pipeline/{release}", tmp_path), 3)
    for found, expected in zip(frozen_pipeline.weights(model), plain_weights(), strict=True):
        np.testing.assert_allclose(found.numpy(), expected.numpy(), rtol=1e-4, atol=1e-5)
    assert "may have trained frozen weights" in caplog.text


def test_a_finished_training_has_the_weights_that_early_stopping_restored(tmp_path):
    (path,) = unpack("frozen_pipeline/1.0.0", tmp_path).glob("*.tfdist")
    last = [weight.numpy() for weight in frozen_pipeline.weights(frozen_pipeline.train(tmp_path, 2))]
    with np.load(path) as file:
        arrays = dict(file) | {f"last{index}": 2 * file[f"v{index}"] for index in range(len(last))}
    with path.open("wb") as file:
        np.savez(file, **arrays)
    for found, expected in zip(frozen_pipeline.weights(frozen_pipeline.train(tmp_path, 2)), last, strict=True):
        np.testing.assert_array_equal(found.numpy(), 2 * expected)


def test_it_is_refused_for_another_optimizer(tmp_path):
    with pytest.raises(CheckpointError, match="another model or optimizer"):
        frozen_pipeline.train(unpack("frozen_pipeline/1.0.0", tmp_path), 3, cases.sgd)
