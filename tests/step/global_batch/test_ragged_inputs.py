"""Once ragged or sparse rows are padded or pooled, the layers after them run on shards."""

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.steps import assert_as_one_process, reports_of

# In batches of 4: uneven shards, an empty row, and then an empty shard.
TOKENS = [[1, 2], [], [4, 5, 6], [1], [2, 2], [7]]


def on_sequences(sequences, kernel):
    return tf.reduce_sum(tf.tanh(tf.tensordot(sequences, kernel, 1)), 1)


def padded(tokens, table, kernel):
    return on_sequences(tf.gather(table, tokens).to_tensor(), kernel)


def pooled(tokens, table, kernel):
    return tf.matmul(tf.reduce_sum(tf.gather(table, tokens), 1), kernel)


def sparse(tokens, table, kernel):
    return on_sequences(tf.one_hot(tf.sparse.to_dense(tokens) % 2, 2), kernel) + table[0]


def train(encode):
    class Model(keras.Model):
        def __init__(self):
            super().__init__()
            initializer = keras.initializers.GlorotUniform(0)
            self.table = self.add_weight(name="table", shape=(8, 2), initializer=initializer)
            self.kernel = self.add_weight(name="kernel", shape=(2, 2), initializer=initializer)

        def call(self, tokens):
            return encode(tokens, *map(tf.convert_to_tensor, (self.table, self.kernel)))

    tokens = tf.ragged.constant(TOKENS)
    tokens = tokens.to_sparse() if encode is sparse else tokens
    labels = np.linspace(0, 1, 12, dtype="float32").reshape(6, 2)
    model = Model()
    model(tokens)
    model.compile("adam", "mse", jit_compile=False)
    data = tf.data.Dataset.from_tensor_slices((tokens, labels)).batch(4)
    model.fit(data, shuffle=False, verbose=0)
    state = [*model.get_weights(), *(variable.numpy() for variable in model.optimizer.variables)]
    return dict(enumerate([*state, model.predict(data, verbose=0)]))


@pytest.mark.slow
@on_ranks(Layout(1, 3))
def test_dense_layers_after_ragged_and_sparse_inputs_gather_nothing():
    strategy = tfdist.HierarchicalStrategy()
    for encode in (padded, pooled, sparse):
        assert_as_one_process(strategy, f"{encode.__name__} rows", lambda f=encode: train(f))
    for report in reports_of(strategy):
        assert report.mode == "partitioned"
        assert report.sharded_fraction == 1
        # Before the rows are dense: the input, its embeddings, and their gradient.
        assert len(report.gathers) <= (3 if "train" in report.name else 2), report.gathers
