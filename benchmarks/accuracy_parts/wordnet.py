"""A text task: tell from the definition of a noun which of 26 categories it belongs to.

The definitions and their categories, such as animal, food or act, are from Princeton University's
WordNet 3.0, as in Debian's package wordnet-base.
"""

import collections
import pathlib
import re

import keras
import numpy as np
from keras import layers

Split = tuple[np.ndarray, np.ndarray]
NOUNS = pathlib.Path("/usr/share/wordnet/data.noun")
FIRST_CATEGORY, CATEGORIES = 3, 26
TRAINING, TEST = 60_000, 10_000
PADDING, UNKNOWN = 0, 1
VOCABULARY, LENGTH, WIDTH = 4096, 12, 32


def load_data() -> tuple[Split, Split]:
    """Returns the training and test sets: the first words of each definition, and its category."""
    # The licence at the start of the file is indented.
    entries = [line for line in NOUNS.read_text().splitlines() if not line.startswith(" ")]
    drawn = [entries[index] for index in np.random.default_rng(0).permutation(len(entries))]
    drawn = drawn[: TRAINING + TEST]
    texts = [re.findall("[a-z]+", entry.partition("|")[2].lower())[:LENGTH] for entry in drawn]
    counts = collections.Counter(word for text in texts[:TRAINING] for word in text)
    common = counts.most_common(VOCABULARY - 2)
    ids = {word: index for index, (word, _) in enumerate(common, start=2)}
    x = np.full((len(texts), LENGTH), PADDING, np.int32)
    for row, text in zip(x, texts, strict=True):
        row[: len(text)] = [ids.get(word, UNKNOWN) for word in text]
    y = np.array([int(entry.split()[1]) - FIRST_CATEGORY for entry in drawn])
    return (x[:TRAINING], y[:TRAINING]), (x[TRAINING:], y[TRAINING:])


class Positions(layers.Layer):
    """Adds a learned vector for each position."""

    def build(self, shape):
        self.vectors = self.add_weight(shape=shape[1:], initializer="uniform")

    def call(self, x):
        return x + self.vectors


def transformer() -> keras.Model:
    words = keras.Input((LENGTH,), dtype="int32")
    x = layers.Dropout(0.1)(Positions()(layers.Embedding(VOCABULARY, WIDTH)(words)))
    normalized = layers.LayerNormalization()(x)
    x = x + layers.MultiHeadAttention(2, WIDTH // 2)(normalized, normalized)
    x = x + layers.Dense(WIDTH)(layers.Dense(2 * WIDTH, "relu")(layers.LayerNormalization()(x)))
    x = layers.LayerNormalization()(layers.GlobalAveragePooling1D()(x))
    return keras.Model(words, layers.Dense(CATEGORIES, "softmax")(x))
