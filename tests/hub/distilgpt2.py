"""What each rank of pretrained.py runs."""

import keras_hub
import numpy as np
import tensorflow as tf

from tests.hub.cases import distribute, fine_tune, for_one_process
from tests.hub.launch import this_case
from tests.support.references import cached, plain_reference

PRESET = "hf://distilbert/distilgpt2"
TEXTS = [
    "A function returns a value to its caller.",
    "Every object has a type.",
    "Loops end.",
    "Import it.",
]


def build():
    return keras_hub.models.GPT2CausalLM(
        keras_hub.models.GPT2Backbone.from_preset(PRESET, dropout=0.0)
    )


def tokenize():
    preprocessor = keras_hub.models.GPT2CausalLMPreprocessor.from_preset(PRESET, sequence_length=8)
    return tf.nest.map_structure(np.asarray, preprocessor(TEXTS))


def compare():
    features = this_case()
    batch = cached((PRESET, "batch"), tokenize)

    def losses(features):
        """Each epoch is one step on the same batch, so each loss shows the update before it."""
        rate = 1e-3 if "lora" in features else 5e-5
        return fine_tune(
            build,
            lambda: tf.data.Dataset.from_tensors(batch),
            features,
            epochs=4,
            learning_rate=rate,
        )[1]["loss"]

    plain = for_one_process(features)
    expected = plain_reference((PRESET, plain), lambda: losses(plain))
    distribute(features)
    ours = losses(features)
    print(
        f"largest difference {np.abs(np.subtract(ours, expected)).max():.1e} in the losses "
        f"{np.round(ours, 4)}",
        flush=True,
    )
    assert expected[-1] < expected[0] - 0.01
    np.testing.assert_allclose(ours, expected, rtol=0, atol=1e-4)
