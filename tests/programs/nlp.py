"""Programs on text."""

import keras
import numpy as np
import tensorflow as tf
from keras import layers, ops

from tests.programs.common import (
    AddPositions,
    BATCH,
    batches,
    CLASSES,
    crossentropy,
    fit,
    FULL_SAMPLES,
    integers,
    mlp,
    padded_tokens,
    SAMPLES,
    transformer_block,
)

VOCABULARY = 12
LENGTH = 5


def text_classifier():
    """Classifies raw strings, which the model pads to the longest one of the batch."""
    vocabulary = ["a", "good", "bad", "film", "plot"]
    texts = [" ".join(np.random.choice(vocabulary, 2 + size)) for size in integers(7, SAMPLES)]
    vectorizer = layers.TextVectorization()
    vectorizer.adapt(texts)
    model = keras.Sequential(
        [
            keras.Input((1,), dtype="string"),
            vectorizer,
            layers.Embedding(VOCABULARY, 8),
            layers.Dropout(0.5),
            layers.Conv1D(4, 2, activation="relu"),
            layers.GlobalMaxPooling1D(),
            layers.Dense(1, "sigmoid"),
        ]
    )
    data = batches((texts, integers(2, SAMPLES)))
    return fit(model, data, loss="binary_crossentropy", metrics=["accuracy"])


def seq2seq_lstm():
    source = keras.Input((None,), dtype="int32")
    target = keras.Input((None,), dtype="int32")
    embedding = layers.Embedding(VOCABULARY, 4, embeddings_initializer="he_normal")
    _, *state = layers.LSTM(4, return_state=True)(embedding(source))
    x = layers.LSTM(4, return_sequences=True)(embedding(target), initial_state=state)
    model = keras.Model([source, target], layers.Dense(VOCABULARY)(x))
    tokens = padded_tokens(VOCABULARY, LENGTH)
    inputs = [padded_tokens(VOCABULARY, LENGTH), tokens[:, :-1]]
    return fit(model, inputs, tokens[:, 1:], batch_size=BATCH, loss=crossentropy)


class Switch(layers.Layer):
    """Two experts whose capacity is filled by the batch's tokens in order."""

    def build(self, shape):
        self.router = layers.Dense(2)
        self.experts = [mlp(8, 8), mlp(8, 8)]
        self.capacity = BATCH * LENGTH // 2

    def call(self, x):
        tokens = ops.reshape(x, (BATCH * LENGTH, 8))
        logits = self.router(tokens)
        probabilities = ops.softmax(logits + keras.random.uniform(logits.shape, 0.9, 1.1, seed=1))
        gate, expert_index = ops.top_k(probabilities, k=1)
        mask = ops.one_hot(expert_index[:, 0], 2)
        self.add_loss(4 * ops.mean(ops.mean(mask, axis=0) * ops.mean(probabilities, axis=0)))

        slots = ops.cast(ops.cumsum(mask, axis=0) * mask, "int32")
        mask *= ops.cast(slots < self.capacity, "float32")
        dispatch = mask[..., None] * ops.one_hot(slots, self.capacity)
        inputs = ops.unstack(ops.einsum("td,tec->ecd", tokens, dispatch))
        outputs = ops.stack([expert(part) for expert, part in zip(self.experts, inputs)])
        combined = gate * ops.einsum("ecd,tec->td", outputs, dispatch)
        return x + ops.reshape(combined, (ops.shape(x)[0], LENGTH, 8))


def switch_transformer():
    tokens = keras.Input((LENGTH,), dtype="int32")
    x = Switch()(transformer_block(layers.Embedding(VOCABULARY, 8)(tokens)))
    model = keras.Model(tokens, layers.Dense(CLASSES)(layers.GlobalAveragePooling1D()(x)))
    inputs = integers(VOCABULARY, FULL_SAMPLES, LENGTH)
    return fit(model, inputs, integers(CLASSES, FULL_SAMPLES), batch_size=BATCH, loss=crossentropy)


def miniature_gpt():
    tokens = keras.Input((LENGTH,), dtype="int32")
    x = transformer_block(AddPositions()(layers.Embedding(VOCABULARY, 8)(tokens)), causal=True)
    model = keras.Model(tokens, layers.Dense(VOCABULARY)(x))
    texts = batches(integers(VOCABULARY, SAMPLES, LENGTH + 1))
    return fit(model, texts.map(lambda text: (text[:, :-1], text[:, 1:])), loss=crossentropy)


class NonPaddingLoss(keras.losses.Loss):
    def call(self, tags, logits):
        mask = ops.cast(tags > 0, "float32")
        return ops.sum(crossentropy(tags, logits) * mask) / ops.sum(mask)


def entity_recognition():
    """Tags padded sentences, with a loss divided by the number of tokens in the batch."""
    tokens = keras.Input((None,), dtype="int32")
    x = transformer_block(layers.Embedding(VOCABULARY, 8)(tokens))
    model = keras.Model(tokens, layers.Dense(1 + CLASSES)(x))
    sentences = tf.data.Dataset.from_tensor_slices(padded_tokens(VOCABULARY, 9))
    sentences = sentences.map(lambda padded: padded[padded > 0])
    tagged = sentences.map(lambda sentence: (sentence, 1 + sentence % CLASSES))
    return fit(model, tagged.padded_batch(BATCH), loss=NonPaddingLoss())


PROGRAMS = [text_classifier, seq2seq_lstm, switch_transformer, miniature_gpt, entity_recognition]
