"""Minimal programs whose result is wrong if each replica treats its shard as the batch.

Each takes keyword arguments for `compile`, runs under the current strategy, and returns the value
that `EXPECTED` lists for it. Imports no tfdist.
"""

import traceback

import keras
import numpy as np
import tensorflow as tf

from tests.support.versions import keras_3_before

BATCH = 8
ONES = np.ones((BATCH, 1), "float32")
RAMP = np.arange(BATCH, dtype="float32")[:, None]


def scale(initializer="zeros", **kwargs):
    """Creates a layer that multiplies by one weight."""
    return keras.layers.Dense(1, use_bias=False, kernel_initializer=initializer, **kwargs)


def linear_model(cls, compile_kwargs):
    """Creates and compiles a model of class `cls` that multiplies by one weight, initially 0."""
    inputs = keras.Input((1,))
    model = cls(inputs, scale()(inputs))
    model.compile(keras.optimizers.SGD(0.1), **compile_kwargs)
    return model


def trained_weight(model, *data, **fit_kwargs):
    """Trains for one epoch and returns the model's first weight."""
    model.fit(*data, shuffle=False, verbose=0, **fit_kwargs)
    return float(model.get_weights()[0][0, 0])


class CustomStep(keras.Model):
    """A model that minimizes `cost`, by default the `average` of its squared errors."""

    def average(self, errors):
        return tf.reduce_mean(errors)

    def cost(self, data):
        return self.average(tf.square(self(data[0]) - data[1])[:, 0])

    def update(self, gradients):
        self.optimizer.apply_gradients(zip(gradients, self.trainable_weights))

    def train_step(self, data):
        with tf.GradientTape() as tape:
            cost = self.cost(data)
        self.update(tape.gradient(cost, self.trainable_weights))
        return {"cost": cost}


class DividedStep(CustomStep):
    def average(self, errors):
        return tf.nn.compute_average_loss(errors, global_batch_size=BATCH)


def empty_shard(**compile_kwargs):
    """Predicts one sample with CTC, whose kernel rejects an empty batch."""

    class Alignment(keras.layers.Layer):
        def call(self, logits):
            count = tf.shape(logits)[0]
            labels = tf.sparse.from_dense(tf.ones((count, 1), "int32"))
            return tf.nn.ctc_loss(labels, logits, None, tf.fill([count], 4), False, blank_index=0)

    dense = keras.layers.Dense(3, kernel_initializer="zeros")
    model = keras.Sequential([keras.Input((4, 1)), dense, Alignment()])
    model.compile(**compile_kwargs)
    return model.predict(np.ones((1, 4, 1), "float32"), verbose=0).tolist()


def first_axis_not_samples(**compile_kwargs):
    """Trains on one tensor that stacks inputs and targets, so its samples are on axis 1."""
    data = tf.data.Dataset.from_tensors(np.stack([ONES, ONES]))
    return trained_weight(linear_model(CustomStep, compile_kwargs), data)


def first_axis_silent(**compile_kwargs):
    """Predicts for two graphs whose nodes share one table."""

    class Pool(keras.layers.Layer):
        def call(self, nodes, graph_ids):
            return tf.math.segment_sum(nodes, graph_ids)

    inputs = (keras.Input((1,)), keras.Input((), dtype="int32"))
    model = keras.Model(inputs, keras.layers.Dense(1, kernel_initializer="ones")(Pool()(*inputs)))
    model.compile(**compile_kwargs)
    graphs = (ONES[:6], np.array([0, 0, 0, 0, 1, 1], "int32"))
    return model.predict(tf.data.Dataset.from_tensors((graphs,)), verbose=0).ravel().tolist()


def fixed_batch_size(**compile_kwargs):
    """Adds noise of a constant batch size."""

    class Jitter(keras.layers.Layer):
        def call(self, x):
            return x + tf.random.normal((BATCH, 1), stddev=1e-7)

    model = keras.Sequential([keras.Input((1,)), Jitter(), scale()])
    model.compile(keras.optimizers.SGD(0.1), "mse", **compile_kwargs)
    data = tf.data.Dataset.from_tensor_slices((ONES, ONES)).batch(BATCH, drop_remainder=True)
    return trained_weight(model, data)


def fixed_batch_size_silent(**compile_kwargs):
    """Joins a constant number of fakes to the real samples."""

    class Critic(CustomStep):
        def cost(self, real):
            fake = 3 + tf.random.normal((BATCH, 1), stddev=1e-7)
            targets = tf.concat([tf.ones_like(real), -tf.ones_like(fake)], 0)
            return tf.reduce_mean(tf.square(self(tf.concat([real, fake], 0)) - targets))

    return trained_weight(linear_model(Critic, compile_kwargs), ONES, batch_size=BATCH)


def in_batch_negatives(**compile_kwargs):
    """Takes a softmax over the other samples in `compute_loss`."""

    class Towers(keras.Model):
        def compute_loss(self, x, y, y_pred, sample_weight=None, training=True):
            scores = y_pred @ tf.transpose(y)
            return -tf.reduce_mean(tf.linalg.diag_part(tf.nn.log_softmax(scores)))

    return trained_weight(linear_model(Towers, compile_kwargs), RAMP, RAMP, batch_size=BATCH)


def metric_built_in_step(**compile_kwargs):
    """Reports a compiled metric of a model without `call`, so only the step can build it."""

    class Trainer(keras.Model):
        def __init__(self):
            super().__init__()
            self.network = keras.Sequential([keras.Input((1,)), scale()])

        def train_step(self, data):
            x, y = data
            with tf.GradientTape() as tape:
                predictions = self.network(x)
                cost = self.compute_loss(x, y, predictions)
            gradients = tape.gradient(cost, self.trainable_weights)
            self.optimizer.apply(gradients, self.trainable_weights)
            return self.compute_metrics(x, y, predictions)

    model = Trainer()
    model.compile(keras.optimizers.SGD(0.1), "mse", metrics=["mae"], **compile_kwargs)
    x = np.ones((2 * BATCH, 1), "float32")
    return model.fit(x, x, batch_size=BATCH, verbose=0).history["mae"][0]


def regularizer_over_batch(**compile_kwargs):
    """Regularizes a built-in layer's mean activation over the batch."""

    def sparsity(codes):
        return tf.reduce_sum(tf.square(tf.reduce_mean(codes, 0) - 0.5))

    model = keras.Sequential([keras.Input((1,)), scale("ones", activity_regularizer=sparsity)])
    model.compile(keras.optimizers.SGD(0.1), "mse", **compile_kwargs)
    return trained_weight(model, RAMP, RAMP, batch_size=BATCH)


def shared_lookup(**compile_kwargs):
    """Trains a position embedding, which is looked up once for all samples, with Adam."""

    class Positions(keras.layers.Layer):
        def __init__(self):
            super().__init__()
            self.table = keras.layers.Embedding(3, 1, embeddings_initializer="zeros")

        def call(self, x):
            return x + self.table(tf.range(3))

    model = keras.Sequential([keras.Input((3, 1)), Positions()])
    model.compile(keras.optimizers.Adam(0.1), "mse", **compile_kwargs)
    x = np.zeros((BATCH, 3, 1), "float32")
    return trained_weight(model, x, x + 1, batch_size=BATCH)


def zipped_batches(**compile_kwargs):
    """Trains on zipped batches of 8 and 3 samples."""

    class TwoMeans(CustomStep):
        def cost(self, data):
            many, few = data
            cost = tf.reduce_mean(tf.square(self(many) - 1))
            return cost + tf.reduce_mean(tf.square(self(few) - 1))

    many = tf.data.Dataset.from_tensor_slices(ONES).batch(BATCH)
    few = tf.data.Dataset.from_tensor_slices([[0.0], [0.0], [6.0]]).batch(3)
    return trained_weight(linear_model(TwoMeans, compile_kwargs), tf.data.Dataset.zip(many, few))


def divided_loss_reported(**compile_kwargs):
    """Returns the weight and the reported loss of a step that uses `compute_average_loss`."""
    model = linear_model(DividedStep, compile_kwargs)
    weight = trained_weight(model, ONES, ONES, batch_size=BATCH)
    return [weight, model.history.history["cost"][0]]


def division_not_seen(**compile_kwargs):
    """Divides the loss for replicas by their number, in a static method and in a parent class."""

    class ByCount(CustomStep):
        def average(self, errors):
            return tf.reduce_mean(errors) / self.distribute_strategy.num_replicas_in_sync

    class ByStatic(CustomStep):
        @staticmethod
        def average(errors):
            return tf.nn.compute_average_loss(errors, global_batch_size=BATCH)

    class ByParent(DividedStep):
        def train_step(self, data):
            return super().train_step(data)

    weights = []
    for cls in (ByCount, ByStatic, ByParent):
        model = linear_model(cls, compile_kwargs)
        weights.append(trained_weight(model, ONES, ONES, batch_size=BATCH))
    return weights


def metric_in_tf_variable(**compile_kwargs):
    """Counts samples in metrics whose state is a `tf.Variable`."""

    class Count(keras.metrics.Metric):
        def __init__(self, dtype):
            super().__init__(name=dtype)
            self.seen = tf.Variable(0, dtype=dtype, trainable=False)

        def update_state(self, y_true, y_pred, sample_weight=None):
            self.seen.assign_add(tf.cast(tf.shape(y_true)[0], self.seen.dtype))

        def result(self):
            return tf.cast(self.seen, tf.float32) + 0

        def reset_state(self):
            self.seen.assign(0)

    model = keras.Sequential([keras.Input((1,)), scale()])
    model.compile("sgd", "mse", metrics=[Count("float32"), Count("int32")], **compile_kwargs)
    logs = model.evaluate(ONES, ONES, batch_size=4, verbose=0, return_dict=True)
    return [logs["float32"], logs["int32"]]


def metric_over_samples(**compile_kwargs):
    """Evaluates a metric of Keras along the batch axis."""
    model = keras.Sequential([keras.Input((1,)), scale("ones")])
    metric = keras.metrics.PearsonCorrelation(name="r", axis=0)
    model.compile("sgd", "mse", metrics=[metric], **compile_kwargs)
    targets = RAMP[[2, 1, 4, 3]]
    return model.evaluate(RAMP[1:5], targets, batch_size=4, verbose=0, return_dict=True)["r"]


def eager_metric_over_samples(**compile_kwargs):
    """Evaluates a NumPy function of all samples of a batch, eagerly."""

    def worst(y_true, y_pred):
        return np.abs(y_true.numpy() - y_pred.numpy()).max()

    model = keras.Sequential([keras.Input((1,)), scale("ones")])
    model.compile("sgd", "mse", metrics=[worst], run_eagerly=True, **compile_kwargs)
    targets = RAMP[[1, 2, 3, 6]]
    return model.evaluate(RAMP[1:5], targets, batch_size=4, verbose=0, return_dict=True)["worst"]


def ragged_prediction(**compile_kwargs):
    """Predicts a ragged output."""

    class Twice(keras.Model):
        def call(self, x):
            return x * 2

    model = Twice()
    model.compile(**compile_kwargs)
    samples = tf.ragged.constant([[1.0], [2.0, 3.0], [4.0], [5.0]])
    return model.predict(tf.data.Dataset.from_tensor_slices(samples).batch(2), verbose=0).to_list()


def replicas_named_elsewhere(**compile_kwargs):
    """Minimizes a mean in a class that reads `num_replicas_in_sync` in an unused method."""

    class Described(CustomStep):
        def describe(self):
            return f"on {self.distribute_strategy.num_replicas_in_sync} replicas"

    return trained_weight(linear_model(Described, compile_kwargs), ONES, ONES, batch_size=BATCH)


def sum_over_constant(**compile_kwargs):
    """Divides the sum of the losses by the global batch size."""

    class Summed(CustomStep):
        def average(self, errors):
            return tf.reduce_sum(errors) / BATCH

    return trained_weight(linear_model(Summed, compile_kwargs), ONES, ONES, batch_size=BATCH)


def text_padded_by_rank(**compile_kwargs):
    """Averages over texts that the model pads to the longest one of the batch."""
    embedding = keras.layers.Embedding(3, 1)
    model = keras.Sequential(
        [
            keras.Input((), dtype="string"),
            keras.layers.TextVectorization(vocabulary=["a"]),
            embedding,
            keras.layers.GlobalAveragePooling1D(),
        ]
    )
    embedding.set_weights([np.array([[0], [0], [1]], "float32")])
    model.compile(**compile_kwargs)
    texts = tf.constant(["a", "a", "a a a a", "a a a a"])
    return model.predict(texts, batch_size=4, verbose=0).ravel().tolist()


def update_in_cond(**compile_kwargs):
    """Updates every second step, in a `tf.cond`."""
    steps = tf.Variable(0, trainable=False)

    class Alternating(CustomStep):
        def update(self, gradients):
            update = super().update
            tf.cond(steps.assign_add(1) % 2 == 0, lambda: update(gradients), lambda: None)

    model = linear_model(Alternating, compile_kwargs)
    model.optimizer.build(model.trainable_weights)
    return trained_weight(model, ONES, ONES, batch_size=4)


EXPECTED = {
    empty_shard: [2.09186],
    first_axis_not_samples: 0.2,
    first_axis_silent: [4.0, 2.0],
    fixed_batch_size: 0.2,
    fixed_batch_size_silent: -0.2,
    in_batch_negatives: 0.525,
    metric_built_in_step: 0.9,
    # Since 3.14, Keras divides the penalty by the batch size.
    regularizer_over_batch: -1.1 if keras_3_before("3.14") else 0.7375,
    shared_lookup: 0.1,
    zipped_batches: 0.6,
    divided_loss_reported: [0.2, 1.0],
    division_not_seen: [0.2, 0.2, 0.2],
    metric_in_tf_variable: [8.0, 8.0],
    metric_over_samples: 0.6,
    eager_metric_over_samples: 2.0,
    ragged_prediction: [[2.0], [4.0, 6.0], [8.0], [10.0]],
    replicas_named_elsewhere: 0.2,
    sum_over_constant: 0.2,
    text_padded_by_rank: [0.25, 0.25, 1.0, 1.0],
    update_in_cond: 0.2,
}
EAGER = {eager_metric_over_samples}
# Plain Keras cannot compile these with XLA.
NOT_COMPILABLE = EAGER | {empty_shard, first_axis_silent, text_padded_by_rank}


def assert_close(actual, expected):
    """Compares numbers, or nested lists of them, to four decimals."""
    tf.nest.assert_same_structure(actual, expected)
    np.testing.assert_allclose(tf.nest.flatten(actual), tf.nest.flatten(expected), atol=5e-5)


def check_small_steps(skip=(), **compile_kwargs):
    """Runs all programs but those in `skip`, and then reports every failure.

    Under a strategy, this is a collective: every rank must call it.
    """
    failures = {}
    for program, expected in EXPECTED.items():
        if program in skip:
            continue
        name = program.__name__
        try:
            assert_close(program(**compile_kwargs), expected)
        except Exception:
            failures[name] = f"--- {name}\n{traceback.format_exc()}"
            # The log keeps the failure if a later program hangs.
            print(failures[name], flush=True)
    assert not failures, "\n".join([f"Failed: {', '.join(failures)}", *failures.values()])
