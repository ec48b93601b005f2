"""Layers whose output shape depends on the batch, and predictions that are ragged or sparse."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.steps import assert_as_one_process, logged
from tests.support.training import dense, init

# In batches of 6, the last leaves replicas without any.
TEXTS = ["a", "b a", "a", "a b b a b", "b b b", "a", "a b"]
TARGETS = np.arange(7, dtype="float32")[:, None] / 7


class Custom(keras.Sequential):
    def train_step(self, data):
        return super().train_step(data)


def train_on_text(kind, **compiled):
    layers = [
        keras.layers.TextVectorization(vocabulary=["a", "b"]),
        keras.layers.Embedding(4, 3, embeddings_initializer=init(1)),
    ]
    model = kind(
        [
            keras.Input((), dtype="string"),
            *layers,
            keras.layers.GlobalAveragePooling1D(),
            dense(1, 2),
        ]
    )
    model.compile(keras.optimizers.Adam(0.05), "mse", **compiled)
    data = tf.data.Dataset.from_tensor_slices((TEXTS, TARGETS)).batch(6)
    history = model.fit(data, epochs=2, shuffle=False, verbose=0).history
    return history | {
        "table": layers[1].get_weights()[0],
        "predictions": model.predict(data, verbose=0),
    }


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_text_is_padded_to_the_longest_of_the_global_batch():
    strategy = tfdist.HierarchicalStrategy()
    with logged() as warnings:
        for kind, compiled in (
            (keras.Sequential, {}),
            (Custom, {}),
            (Custom, {"run_eagerly": True}),
        ):
            assert_as_one_process(strategy, "text", lambda: train_on_text(kind, **compiled))
    assert len(warnings) == 2 * strategy.is_chief  # for training, and for prediction
    assert all("runs eagerly" in warning for warning in warnings)


class Shapes(keras.Model):
    def call(self, rows):
        mask = tf.cast(tf.sequence_mask(rows.row_lengths()), tf.float32)
        return {
            "ragged": rows * 2,
            "sparse": rows.to_sparse(),
            "density": tf.reduce_mean(mask, 1),
            "padded": rows.to_tensor(),
        }


@pytest.mark.slow(except_for=["none-1x2"])
@on_ranks(Layout(1, 2), Layout(2, 2, "mpi"))
def test_ragged_and_sparse_predictions():
    def predict():
        rows = tf.ragged.constant([[1.0], [], [2.0, 3.0, 4.0], [5.0], [6.0, 7.0], [8.0, 9.0, 1.0]])
        actual = Shapes().predict(tf.data.Dataset.from_tensor_slices(rows).batch(5), verbose=0)
        ragged = actual.pop("ragged")
        sparse = tf.sparse.to_dense(actual.pop("sparse"))
        return actual | {
            "values": ragged.values.numpy(),
            "lengths": ragged.row_lengths().numpy(),
            "sparse": sparse.numpy(),
        }

    assert_as_one_process(tfdist.HierarchicalStrategy(), "ragged predictions", predict)
