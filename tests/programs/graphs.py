"""Programs on graphs."""

import keras
import numpy as np
import tensorflow as tf
from keras import layers

from tests.programs.common import (
    BATCH,
    batches,
    CLASSES,
    crossentropy,
    fit,
    integers,
    minimize,
    normal,
    SAMPLES,
    Trainer,
)


class GraphAttention(Trainer):
    """Attention over one constant graph; a batch only selects the nodes of the loss."""

    def __init__(self):
        super().__init__("loss")
        self.features = tf.constant(normal(SAMPLES, 4))
        targets = np.repeat(np.arange(SAMPLES, dtype="int32"), 3)
        self.edges = tf.constant(np.stack([targets, integers(SAMPLES, len(targets))], axis=1))
        self.kernel = self.add_weight(shape=(4, CLASSES), name="kernel")
        self.attention = self.add_weight(shape=(2 * CLASSES, 1), name="attention")

    def node_logits(self):
        targets, sources = tf.unstack(self.edges, axis=1)
        states = tf.matmul(self.features, self.kernel)
        pairs = tf.reshape(tf.gather(states, self.edges), (tf.shape(self.edges)[0], -1))
        scores = tf.exp(tf.nn.leaky_relu(tf.matmul(pairs, self.attention)))
        totals = tf.math.unsorted_segment_sum(scores, targets, SAMPLES)
        scores /= tf.repeat(totals, tf.math.bincount(targets), axis=0)
        return tf.math.unsorted_segment_sum(tf.gather(states, sources) * scores, targets, SAMPLES)

    def train_step(self, data):
        nodes, labels = data
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(crossentropy(labels, tf.gather(self.node_logits(), nodes)))
        minimize(self.optimizer, tape, loss, self.trainable_weights)
        return self.track(loss)


def graph_attention():
    return fit(GraphAttention(), np.arange(SAMPLES), integers(CLASSES, SAMPLES), batch_size=BATCH)


class MessagePassing(layers.Layer):
    def __init__(self):
        super().__init__()
        self.message = layers.Dense(4)
        self.cell = layers.GRUCell(4)

    def build(self, shapes):
        self.message.build(shapes[0])
        self.cell.build(shapes[0])

    def call(self, inputs):
        atoms, bonds, molecule_ids = inputs
        messages = self.message(tf.gather(atoms, bonds[:, 1]))
        received = tf.math.unsorted_segment_sum(messages, bonds[:, 0], tf.shape(atoms)[0])
        atoms, _ = self.cell(received, [atoms])
        return tf.math.segment_mean(atoms, molecule_ids)


def pack_molecules(atoms, bonds, labels):
    """Merges a batch of molecules into one graph, with tables of atoms and bonds."""
    bonds += tf.cast(atoms.row_starts(), "int32")[:, None, None]
    return (atoms.flat_values, tf.reshape(bonds, (-1, 2)), atoms.value_rowids()), labels


def message_passing():
    inputs = (keras.Input((4,)), keras.Input((2,), dtype="int32"), keras.Input((), dtype="int64"))
    model = keras.Model(inputs, layers.Dense(1, "sigmoid")(MessagePassing()(inputs)))
    sizes = 3 + integers(3, SAMPLES)
    atoms = tf.RaggedTensor.from_row_lengths(normal(sizes.sum(), 4), sizes.astype("int64"))
    data = batches((atoms, integers(3, SAMPLES, 4, 2), integers(2, SAMPLES, 1)))
    return fit(model, data.map(pack_molecules), loss="binary_crossentropy")


def node2vec():
    """Trains one table on weighted pairs of nodes."""
    inputs = {name: keras.Input((), dtype="int32", name=name) for name in ("context", "target")}
    embedding = layers.Embedding(10, 4, embeddings_initializer="he_normal")
    logits = layers.Dot(axes=1)([embedding(inputs["target"]), embedding(inputs["context"])])
    pairs = {name: integers(10, SAMPLES) for name in inputs}
    data = batches((pairs, integers(2, SAMPLES), np.abs(normal(SAMPLES))))
    loss = keras.losses.BinaryCrossentropy(from_logits=True)
    return fit(keras.Model(inputs, logits), data, loss=loss)


PROGRAMS = [graph_attention, message_passing, node2vec]
