"""What a step writes under `Asynchronous` is merged as one process has it, or refused by name."""

import time

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.sync.asynchronous import BATCH, Record, STEPS, X, Y
from tests.support.training import assert_equal_on_all_ranks
from tfdist.errors import UnsupportedStepError
from tfdist.step.runner import runner_of
from tfdist.sync import Asynchronous

if keras.__version__ < "3":
    pytest.skip("`Asynchronous` needs Keras 3", allow_module_level=True)

pytestmark = pytest.mark.slow
TWO = Layout(2, 1, "tensorflow")


class Writer(keras.layers.Layer):
    """Has a weight, to which a function writes in each step."""

    def __init__(self, write, dtype="float32", **weight):
        super().__init__(name="writer")
        self._write = write
        weight = {"shape": (), "initializer": "zeros", "trainable": False, **weight}
        self.state = self.add_weight(name="state", dtype=dtype, **weight)

    def call(self, x, training=False):
        if training:
            self._write(self.state.value, x)
        return x + self.state if self.state.trainable else x


def train(*layers, model_class=keras.Sequential, callbacks=(), **compiled):
    model = model_class([keras.Input((6,)), *layers, keras.layers.Dense(1)])
    model.compile(**{"optimizer": "sgd", "loss": "mse", **compiled})
    model.fit(X, Y, BATCH, shuffle=False, verbose=0, callbacks=list(callbacks))
    return model


@on_ranks(Layout(3, 1, "mpi"))
def test_sums_and_last_values_keep_their_dtype_and_constants_stay_at_home():
    strategy = tfdist.distribute(sync=Asynchronous())

    def count_in_loop(state, x):
        def body(index):
            state.assign_add(1)
            return [index + 1]

        tf.while_loop(lambda index: index < tf.shape(x)[0], body, [0])

    samples = Writer(count_in_loop, "int64")
    samples.state.assign(2**60 + 1)
    size = Writer(lambda state, x: state.assign(tf.shape(x)[0]), "int32")
    flag = Writer(lambda state, x: state.assign(True), "bool")
    ids = Writer(lambda state, x: None, "int64", shape=(10**6,))
    ids.state.assign(2**60 + np.arange(10**6))
    layers = [keras.Sequential([layer]) for layer in (samples, size, flag, ids)]
    record = Record()
    model = train(*layers, callbacks=[record])

    assert_equal_on_all_ranks(strategy, model.get_weights())
    assert samples.state.numpy() == 2**60 + 1 + len(X)
    assert flag.state.numpy()
    np.testing.assert_array_equal(ids.state.numpy(), 2**60 + np.arange(10**6))
    sent = runner_of(strategy).sync._layout.statistics.local()
    assert sum(array.nbytes for array in sent) < 100
    if strategy.is_chief:
        (arrivals,) = record.epochs
        assert max(arrival.staleness for arrival in arrivals) > 0
        assert size.state.numpy() == len(X[arrivals[-1].batch * BATCH :][:BATCH])


class Frames(keras.layers.Layer):
    """Normalizes each of a number of columns that depends on the batch, with one layer."""

    def __init__(self, norm):
        super().__init__()
        self.norm = norm

    def build(self, shape):
        self.norm.build((None, 1))

    def call(self, x, training=False):
        def body(index):
            self.norm(tf.gather(x, [index], axis=1), training=training)
            return [index + 1]

        tf.while_loop(lambda index: index < tf.shape(x)[0] - 2, body, [0])
        return x


@on_ranks(Layout(3, 1, "mpi"))
def test_a_batch_normalization_may_be_called_any_number_of_times():
    strategy = tfdist.distribute(sync=Asynchronous())
    slow = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: time.sleep(0.2 * (strategy.rank == 1))
    )
    for in_loop in (False, True):
        norm = keras.layers.BatchNormalization(momentum=0.9)
        frames = [keras.layers.TimeDistributed(norm), keras.layers.Flatten()]
        layers = [Frames(norm)] if in_loop else [keras.layers.Reshape((6, 1)), *frames]
        record = Record()
        train(*layers, callbacks=[record, slow])
        if not strategy.is_chief:
            continue
        (arrivals,) = record.epochs
        assert len(arrivals) == STEPS
        assert max(arrival.staleness for arrival in arrivals) > 1
        expected = np.array([0.0, 1.0])
        for arrival in arrivals:
            batch = X[arrival.batch * BATCH :][:BATCH]
            for column in batch.T[: len(batch) - 2 if in_loop else None]:
                expected = 0.9 * expected + 0.1 * np.array([column.mean(), column.var()])
        actual = [norm.moving_mean.numpy()[0], norm.moving_variance.numpy()[0]]
        np.testing.assert_allclose(actual, expected, rtol=1e-4, atol=1e-6)


@on_ranks(TWO)
def test_random_draws_and_a_function_of_a_layer_work_after_compiling_again():
    strategy = tfdist.distribute(sync=Asynchronous())

    class Block(keras.layers.Layer):
        def __init__(self):
            super().__init__()
            self.norm = keras.layers.BatchNormalization()
            self.norm.build((None, 6))
            self.seeds = keras.random.SeedGenerator(1)

        @tf.function
        def normalize(self, x):
            return self.norm(x, training=True)

        def call(self, x, training=False):
            if not training:
                return x
            x = self.normalize(x) + keras.random.normal(())
            is_noisy = keras.random.uniform((), seed=self.seeds) < 0.5
            return tf.cond(
                is_noisy, lambda: x + keras.random.normal((), seed=self.seeds), lambda: x
            )

    block = Block()
    train(block)
    model = train(block)
    assert_equal_on_all_ranks(strategy, model.get_weights())
    assert block.norm.moving_mean.numpy().all()
    assert block.seeds.state.numpy()[1] > 2 * STEPS


UNMERGEABLE = {
    "average": lambda state, x: state.assign(0.9 * state + 0.1 * tf.reduce_mean(x)),
    "average by a difference": lambda state, x: state.assign_sub(0.1 * (state - tf.reduce_mean(x))),
    "maximum": lambda state, x: state.assign(tf.maximum(state, tf.reduce_max(x))),
    "sometimes": lambda state, x: tf.cond(
        x[0, 0] > 0, lambda: state.assign(1.0) * 0, lambda: tf.zeros([])
    ),
    "until": lambda state, x: tf.cond(
        state < 3, lambda: state.assign_add(1.0) * 0, lambda: tf.zeros([])
    ),
    "while": lambda state, x: tf.while_loop(
        lambda _: state < 3, lambda _: [state.assign_add(1.0) * 0], [0.0]
    ),
    "reset": lambda state, x: (state.assign(0.0), state.assign_add(1.0)),
}


@on_ranks(TWO)
def test_other_writes_are_refused_before_the_first_step():
    tfdist.distribute(sync=Asynchronous())
    steps = []
    counting = keras.callbacks.LambdaCallback(on_train_batch_end=lambda *_: steps.append(1))
    writers = [Writer(write) for write in UNMERGEABLE.values()]
    writers.append(Writer(lambda state, x: state.assign_add(1.0), trainable=True))
    for writer in writers:
        with refused(UnsupportedStepError, variable=writer.state.path, layer="writer"):
            train(writer, callbacks=[counting])
        assert writer.state.numpy() == 0
    assert not steps

    other = tf.Variable(0.0, trainable=False)
    with refused(UnsupportedStepError, variable=...):
        train(Writer(lambda state, x: (state.assign(other + 1), other.assign(state))))
    with refused(UnsupportedStepError, layer="writer"):
        train(Writer(lambda state, x: state.assign(other.assign_add(1.0) / other)))
    table = tf.lookup.experimental.MutableHashTable(tf.int64, tf.float32, 0.0)
    with pytest.raises(UnsupportedStepError, match="lookup table"):
        train(Writer(lambda state, x: table.insert(tf.constant(1, tf.int64), x[0, 0])))


@on_ranks(TWO)
def test_state_that_one_side_lacks_is_refused():
    outside = tf.Variable(0.0, name="outside")
    tfdist.distribute(sync=Asynchronous())
    with refused(UnsupportedStepError, variable="outside"):
        train(Writer(lambda state, x: outside.assign_add(1.0)))
    assert outside.numpy() == 0

    class LogsWeights(keras.Sequential):
        def compute_metrics(self, *args, **kwargs):
            logs = super().compute_metrics(*args, **kwargs)
            return logs | {"norm": tf.norm(self.layers[-1].kernel)}

    with pytest.raises(UnsupportedStepError, match=r"a metric reads it.*kernel"):
        train(model_class=LogsWeights)

    class InPython(keras.metrics.Metric):
        def update_state(self, y_true, y_pred, sample_weight=None):
            tf.numpy_function([].append, [y_pred], [])

        def result(self):
            return 0.0

    with pytest.raises(UnsupportedStepError, match="state in Python"):
        train(metrics=[InPython()], jit_compile=False)

    writer = Writer(lambda state, x: state.assign_add(1.0))
    dense = keras.layers.Dense(6, kernel_constraint=lambda kernel: kernel / (1 + writer.state))
    with pytest.raises(UnsupportedStepError, match=r"the update reads it.*writer"):
        train(writer, dense)

    count = tf.Variable(0.0, name="count", trainable=False)
    with refused(UnsupportedStepError, variable="count"):
        train(keras.layers.Dense(6, kernel_constraint=lambda w: w / count.assign_add(1.0)))
