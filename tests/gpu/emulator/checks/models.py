"""`models OUTPUT CASE...` trains small models with plain Keras on the default device, and saves
their weights and predictions.
"""

import sys

import keras
import numpy as np
import tensorflow as tf
from keras import layers

from tests.gpu.emulator import control

SAMPLES = 11
BATCH_SIZE = 4


class FusedBatchNorm(layers.BatchNormalization):
    """Uses cuDNN, as the layer of Keras 2 does."""

    def call(self, inputs, training=False):
        weights = [weight.value for weight in self.weights]
        outputs, mean, variance = tf.compat.v1.nn.fused_batch_norm(
            inputs, *weights, is_training=bool(training), exponential_avg_factor=0.1
        )
        if training:
            self.moving_mean.assign(mean)
            self.moving_variance.assign(variance)
        return outputs


def inputs_and_layers(name, random):
    if name in ("dense", "float16"):
        return random.normal(size=(SAMPLES, 5)), [
            layers.Dense(8, "relu"),
            layers.LayerNormalization(),
        ]
    images = random.normal(size=(SAMPLES, 9, 8, 2))
    if name == "conv":
        first = [layers.Conv2D(4, 3, padding="same", activation="relu"), layers.MaxPooling2D()]
        return images, [
            *first,
            layers.DepthwiseConv2D(1),
            layers.Conv2D(3, 2, strides=2),
            layers.AveragePooling2D(2),
        ]
    if name == "batch_norm":
        return images, [layers.Conv2D(3, 3, dilation_rate=2, use_bias=False), FusedBatchNorm()]
    tokens = random.integers(1, 9, size=(SAMPLES, 4))
    if name == "embedding":
        return tokens, [layers.Embedding(9, 3)]
    tokens[::2, 2:] = 0
    recurrent = {"lstm": layers.LSTM, "gru": layers.GRU}[name]
    return tokens, [layers.Embedding(9, 3, mask_zero=True), recurrent(5)]


def train(case):
    name, _, compiler = case.partition("-")
    keras.utils.set_random_seed(1)
    keras.mixed_precision.set_global_policy("mixed_float16" if name == "float16" else "float32")
    random = np.random.default_rng(1)
    inputs, hidden = inputs_and_layers(name, random)
    model = keras.Sequential(
        [keras.Input(inputs.shape[1:]), *hidden, layers.Flatten(), layers.Dense(3, "softmax")]
    )
    # Adam would hide a gradient of the wrong scale, so most models take SGD.
    optimizer = "adam" if name == "dense" else keras.optimizers.SGD(0.1)
    model.compile(optimizer, "sparse_categorical_crossentropy", jit_compile=compiler == "xla")
    model.fit(
        inputs, random.integers(3, size=SAMPLES), batch_size=BATCH_SIZE, shuffle=False, verbose=0
    )
    return np.concatenate(
        [array.ravel() for array in [*model.get_weights(), model.predict_on_batch(inputs)]]
    )


def main(output, *cases):
    results = {}
    for case in cases:
        control.mark(case)
        results[case] = train(case)
    assert "tfdist" not in sys.modules
    np.savez(output, **results)


if __name__ == "__main__":
    main(*sys.argv[1:])
