"""Training with gradient accumulation, and its comparison with one process."""

import keras
import numpy as np

from tests.support.references import tfdist_reference
from tests.support.step.training_methods import EMA_FREQUENCY
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import GradientAccumulation

ACCUMULATING = {
    "scaled": lambda: LossScaleOptimizer(
        GradientAccumulation(keras.optimizers.AdamW(0.01, epsilon=1e-3), 3), 64.0, 4
    ),
    "averaged": lambda: GradientAccumulation(
        keras.optimizers.SGD(
            0.1, 0.9, use_ema=True, ema_momentum=0.5, ema_overwrite_frequency=EMA_FREQUENCY
        ),
        2,
    ),
}


def train_accumulating(optimizer, callbacks=(), epochs=2, **compiled):
    """With sparse gradients, a last batch of one sample, and epochs that end between two
    updates.
    """
    keras.utils.set_random_seed(1)
    generator = np.random.default_rng(0)
    layers = keras.layers
    x = generator.integers(0, 11, (49, 3))
    y = generator.normal(size=(49, 2))
    hidden = [layers.Embedding(11, 4), layers.Flatten(), layers.Dense(12, "tanh")]
    model = keras.Sequential([keras.Input((3,), dtype="int64"), *hidden, layers.Dense(2)])
    model.compile(ACCUMULATING[optimizer](), "mse", **compiled)
    model.fit(
        x, y, batch_size=12, epochs=epochs, shuffle=False, verbose=0, callbacks=list(callbacks)
    )
    return model


def assert_trained_as_in_one_process(model, optimizer, epochs=2):
    expected = tfdist_reference(
        ("accumulating", optimizer, epochs),
        lambda: train_accumulating(optimizer, epochs=epochs).get_weights(),
    )
    for mine, theirs in zip(model.get_weights(), expected, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-5, err_msg=optimizer)


if keras.__version__ >= "3":
    ACCUMULATING["by Keras"] = lambda: keras.optimizers.Nadam(
        0.01, epsilon=1e-3, global_clipnorm=0.1, gradient_accumulation_steps=3
    )
