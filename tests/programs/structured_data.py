"""Programs on tables."""

import keras
import numpy as np
from keras import layers, ops

from tests.programs.common import (
    BATCH,
    batches,
    CLASSES,
    fit,
    integers,
    normal,
    SAMPLES,
)


def wide_and_deep():
    """Classifies imbalanced records, with preprocessing layers inside the model."""
    colors = ["red", "green", "blue"]
    table = {"color": np.random.choice(colors, (SAMPLES, 1)), "sizes": 5 + normal(SAMPLES, 3)}
    normalization = layers.Normalization()
    normalization.adapt(table["sizes"])

    color = keras.Input((1,), dtype="string", name="color")
    sizes = keras.Input((3,), name="sizes")
    wide = layers.StringLookup(vocabulary=colors, output_mode="multi_hot")(color)
    embedded = layers.Embedding(4, 2)(layers.StringLookup(vocabulary=colors)(color))
    deep = layers.Concatenate()([layers.Flatten()(embedded), normalization(sizes)])
    deep = layers.Dropout(0.2)(layers.Dense(8, "relu")(deep))
    output = layers.Dense(1, "sigmoid")(layers.Concatenate()([deep, ops.cast(wide, "float32")]))

    model = keras.Model({"color": color, "sizes": sizes}, output)
    data = batches((table, integers(2, SAMPLES, 1)))
    metrics = [keras.metrics.AUC(name="auc")]
    return fit(model, data, loss="binary_crossentropy", metrics=metrics, class_weight={0: 1, 1: 4})


class DecisionTree(keras.Model):
    def __init__(self):
        super().__init__()
        self.decide = layers.Dense(4, "sigmoid")
        self.leaves = self.add_weight(shape=(4, CLASSES), name="leaves")

    def call(self, features):
        batch_size = ops.shape(features)[0]
        decisions = ops.expand_dims(self.decide(features), 2)
        decisions = ops.concatenate([decisions, 1 - decisions], axis=2)
        paths = ops.ones((batch_size, 1, 1))
        for nodes in (1, 2):
            paths = ops.tile(ops.reshape(paths, (batch_size, -1, 1)), (1, 1, 2))
            paths *= decisions[:, nodes : 2 * nodes]
        return ops.reshape(paths, (batch_size, 4)) @ ops.softmax(self.leaves)


def neural_decision_tree():
    data = batches((normal(SAMPLES, 5), integers(CLASSES, SAMPLES)))
    return fit(DecisionTree(), data, loss="sparse_categorical_crossentropy")


class Recommender(keras.Model):
    def __init__(self):
        super().__init__()
        self.users = layers.Embedding(6, 4, embeddings_regularizer=keras.regularizers.L2(1e-3))
        self.movies = layers.Embedding(6, 4, embeddings_initializer="he_normal")
        self.movie_bias = layers.Embedding(6, 1)

    def call(self, pairs):
        # This contracts the batch axis too, so all samples share one score.
        score = ops.tensordot(self.users(pairs[:, 0]), self.movies(pairs[:, 1]), 2)
        return ops.sigmoid(score + self.movie_bias(pairs[:, 1]))


def collaborative_filtering():
    pairs = integers(6, SAMPLES + 7, 2)
    ratings = integers(5, SAMPLES + 7) / 4
    return fit(
        Recommender(),
        pairs,
        ratings,
        batch_size=BATCH,
        validation_split=0.25,
        loss="binary_crossentropy",
    )


PROGRAMS = [wide_and_deep, neural_decision_tree, collaborative_filtering]
