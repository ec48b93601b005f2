"""Programs on waveforms and spectrograms."""

import keras
import tensorflow as tf
from keras import layers

from tests.programs.common import (
    AddPositions,
    batches,
    CLASSES,
    crossentropy,
    fit,
    integers,
    minimize,
    normal,
    padded_tokens,
    SAMPLES,
)


class LogMelSpectrogram(layers.Layer):
    """A spectrogram that is clipped relative to the loudest value of the batch."""

    def call(self, audio):
        magnitudes = tf.abs(tf.signal.stft(audio, frame_length=16, frame_step=8))
        mel = tf.matmul(tf.square(magnitudes), tf.signal.linear_to_mel_weight_matrix(4, 9))
        levels = tf.math.log(mel + 1e-6)
        return tf.maximum(levels, tf.reduce_max(levels) - 4)


def speaker_recognition():
    audio = keras.Input((64,))
    x = LogMelSpectrogram()(audio)
    x = x + layers.Conv1D(4, 3, padding="causal", dilation_rate=2, activation="relu")(x)
    x = layers.Flatten()(layers.MaxPooling1D()(x))
    model = keras.Model(audio, layers.Dense(CLASSES)(x))
    data = batches((normal(SAMPLES, 64), integers(CLASSES, SAMPLES)))
    return fit(model, data, loss=crossentropy)


class SpeechTransformer(keras.Model):
    def train_step(self, data):
        targets = data["text"][:, 1:]
        with tf.GradientTape() as tape:
            logits = self([data["audio"], data["text"][:, :-1]], training=True)
            mask = tf.not_equal(targets, 0)
            loss = self.compute_loss(None, tf.one_hot(targets, 6), logits, sample_weight=mask)
        minimize(self.optimizer, tape, loss, self.trainable_weights)
        return {"text_loss": loss}


def speech_transformer():
    audio = keras.Input((10, 4))
    text = keras.Input((4,), dtype="int32")
    encoded = layers.Conv1D(8, 3, strides=2, activation="relu")(audio)
    x = layers.LayerNormalization()(AddPositions()(layers.Embedding(6, 8)(text)))
    x = x + layers.MultiHeadAttention(2, 4, use_bias=False)(x, encoded)
    model = SpeechTransformer([audio, text], layers.Dense(6)(layers.Dropout(0.1)(x)))
    data = batches({"audio": normal(SAMPLES, 10, 4), "text": padded_tokens(6, 5)})
    loss = keras.losses.CategoricalCrossentropy(from_logits=True, label_smoothing=0.1)
    return fit(model, data, loss=loss)


PROGRAMS = [speaker_recognition, speech_transformer]
