"""Code that acts on one rank, as in a Horovod script, works under a strategy or is refused."""

import time

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.data.shards import tiny_model
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist.cli.selftest.growth import measure_growth
from tfdist.cli.selftest.resources import count_resources, counting
from tfdist.errors import ArgumentTypeError, RankMismatchError, UnsupportedError, UsageError

TWO = Layout(2, 1, "tensorflow")


@pytest.mark.every_stack
@on_ranks(Layout(2, 2, "tensorflow"))
def test_rank_0_resets_a_metric_alone():
    strategy = tfdist.distribute()
    mean = keras.metrics.Mean()

    @tfdist.data_parallel
    def step(x):
        mean.update_state(x)
        return mean.result()

    results = []
    for value in (1.0, 2.0, 3.0, 4.0):
        results.append(float(step(tf.fill((7,), value))))
        if strategy.is_chief and value != 2:
            mean.reset_state()
    assert results == [1, 2, 2.5, 4]

    step(tf.ones(7))
    if not strategy.is_chief:
        mean.reset_state()
    with refused(RankMismatchError, ranks=[1]):
        step(tf.ones(7))


@pytest.mark.slow
@on_ranks(TWO)
def test_a_reset_on_rank_0_is_refused_where_replicas_keep_their_own_state():
    tfdist.distribute()
    model = tiny_model()
    reset = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: model.reset_metrics()
    )
    x = np.ones((16, 1), "float32")
    model.fit(x, x, 4, callbacks=[reset], verbose=0)
    with refused(RankMismatchError, ranks=[0]):
        model.fit(x, x, 4, callbacks=[tfdist.callbacks.RankZeroOnly(reset)], verbose=0)


@pytest.mark.slow
@on_ranks(TWO)
def test_a_reset_on_rank_0_is_refused_in_a_fit_with_a_custom_step():
    tfdist.distribute()

    class Counting(keras.Sequential):
        def train_step(self, data):
            self.total.update_state(self(data[0]))
            return {"total": self.total.result()}

    model = Counting([keras.Input((1,)), keras.layers.Dense(1)])
    model.total = keras.metrics.Sum()
    model.compile("sgd")
    reset = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: model.total.reset_state()
    )
    x = np.ones((16, 1), "float32")
    model.fit(x, x, 4, callbacks=[reset], verbose=0)
    with refused(RankMismatchError, ranks=[0]):
        model.fit(x, x, 4, callbacks=[tfdist.callbacks.RankZeroOnly(reset)], verbose=0)


@on_ranks(TWO)
def test_a_reset_on_rank_0_is_refused_after_a_step_for_replicas():
    strategy = tfdist.distribute()
    total = keras.metrics.Sum()

    def for_replicas(x):
        strategy.run(lambda: total.update_state(1.0))

    for step in (for_replicas, tfdist.data_parallel(lambda x: total(x))):
        for_replicas(None)
        if strategy.is_chief:
            total.reset_state()
        with refused(RankMismatchError, ranks=[0]):
            step(tf.ones(4))


@pytest.mark.every_stack
@on_ranks(Layout(2, 2, "tensorflow"))
def test_variables_of_every_kind_are_reduced_and_broadcast():
    plain = tf.Variable(0.0)
    strategy = tfdist.distribute()
    layer = keras.layers.Dense(1)
    layer.build((None, 1))
    on_read = {"synchronization": tf.VariableSynchronization.ON_READ}
    averaged = tf.Variable(0.0, aggregation=tf.VariableAggregation.MEAN, **on_read)
    summed = tf.Variable(0.0, aggregation=tf.VariableAggregation.SUM, **on_read)
    module = tf.Module()
    module.nested = {"list": [tf.Variable(0.0), tf.Variable(0)]}
    variables = [plain, layer.bias, averaged, *module.variables]

    def assign_by_rank():
        for variable in (*variables, summed):
            variable.assign(tf.ones_like(variable) * (strategy.rank + 1))

    assign_by_rank()
    for variable in variables:
        assert strategy.reduce("MEAN", variable) == 1.5
        assert strategy.reduce("MAX", variable) == 2
    with refused(RankMismatchError, variable=summed.name):
        strategy.reduce("SUM", summed)
    assert strategy.reduce("SUM", summed.read_value()) == 3

    loose = [plain, averaged, summed]
    checkpoint = tf.train.Checkpoint(layer=layer, module=module, loose=loose)
    for holder in ([*variables, summed], [layer, module, loose], checkpoint):
        assign_by_rank()
        strategy.broadcast(holder)
        assert all(variable.numpy() == 1 for variable in (*variables, summed))
    with refused(ArgumentTypeError, type="float"):
        strategy.broadcast(1.0)
    if hasattr(keras, "ops"):  # it is unknown which variables the optimizer will train
        with refused(UsageError, optimizer="Adam"):
            strategy.broadcast([tiny_model(), module], keras.optimizers.Adam())


@on_ranks(TWO)
def test_calls_at_the_wrong_time_say_where_they_belong():
    strategy = tfdist.distribute()
    with refused(UsageError, setting="inter_op_parallelism_threads"):
        tf.config.threading.set_inter_op_parallelism_threads(7)
    with refused(UsageError, setting="set_visible_devices"):
        tf.config.set_visible_devices([], "CPU")
    model = tiny_model()
    with refused(UsageError, call="broadcast"):
        tfdist.data_parallel(lambda x: strategy.broadcast(model))(tf.ones(4))
    with refused(UsageError, reduce_op="MEAN"):
        tfdist.data_parallel(lambda x: strategy.reduce("MEAN", x))(tf.ones(4))


class Masks(keras.utils.Sequence):
    """Has no scalar labels, which each step would compare."""

    def __init__(self, numbers, noise=0.0):
        super().__init__()
        self.masks = np.eye(8, dtype="float32")[numbers]
        self.noise = noise

    def __len__(self):
        return 2

    def __getitem__(self, index):
        noise = np.random.default_rng().random(self.masks.shape, "float32")
        return noise[:, :1], self.masks + self.noise * noise


@pytest.mark.every_stack
@on_ranks(TWO)
def test_a_py_dataset_is_refused_unless_it_shows_that_ranks_have_the_same_data():
    strategy = tfdist.distribute()
    model = tiny_model()
    refusal = "none of another rank's first samples"
    model.fit(Masks(np.random.default_rng(0).integers(0, 8, 300)), verbose=0)
    with pytest.raises(UnsupportedError, match=refusal):
        model.fit(Masks(np.arange(8), noise=1.0), verbose=0)
    for method in (model.evaluate, model.fit):
        with pytest.raises(UnsupportedError, match=refusal):
            method(Masks(np.arange(8)[strategy.rank :: 2]), verbose=0)


@pytest.mark.slow
@on_ranks(TWO)
def test_python_data_that_is_split_by_rank_is_refused():
    signature = (tf.TensorSpec([None, 1], tf.uint8), tf.TensorSpec([None, 8]))

    def generator():
        for _ in range(4):
            yield np.ones((2, 1), "uint8"), np.eye(8, dtype="float32")[own]

    def from_generator():
        return tf.data.Dataset.from_generator(generator, output_signature=signature)

    def augmented():
        return from_generator().map(lambda x, y: (tf.cast(x, "float32") + tf.random.normal([]), y))

    def masks():
        return ((x, y.astype("uint8")) for x, y in generator())

    def call(method, make, *, is_split):
        strategy = tfdist.HierarchicalStrategy()
        own[0] = strategy.rank * is_split
        with strategy.scope():
            model = tiny_model()
        options = {"steps_per_epoch": 2, "shuffle": False} if method == "fit" else {"steps": 2}
        getattr(model, method)(make(), verbose=0, **options)

    own = [0, 7]
    cases = [("fit", generator), ("evaluate", from_generator), ("fit", augmented)]
    for method, make in [*cases, ("evaluate", masks)]:
        call(method, make, is_split=False)
        with refused(UnsupportedError, ranks=[1]):
            call(method, make, is_split=True)


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", most=4))
def test_a_joining_worker_sees_the_size_that_the_script_had():
    strategy = tfdist.distribute()
    assert (strategy.size, strategy.num_replicas_in_sync) == (3, 3)
    model = tiny_model()

    def wait_for_the_worker(epoch, logs):
        time.sleep(0.1)
        model.stop_training = strategy.size == 4

    x = np.ones((24, 1), "float32")
    callback = keras.callbacks.LambdaCallback(on_epoch_end=wait_for_the_worker)
    model.fit(x, x, 4 * strategy.size, epochs=600, callbacks=[callback], verbose=0)
    assert strategy.size == 4


@pytest.mark.slow
@on_ranks(TWO)
def test_resets_and_assignments_before_each_of_5000_steps_leak_nothing():
    strategy = tfdist.distribute()
    mean = keras.metrics.Mean()
    beta = tf.Variable(0.0, trainable=False)
    step = tfdist.data_parallel(lambda x: mean(beta * x))
    samples = []
    with counting():
        for _ in range(25):
            for value in range(200):
                beta.assign(value)
                assert float(step(tf.ones(7))) == value
                if strategy.is_chief:
                    mean.reset_state()
            samples.append(count_resources([]))
    assert [str(growth) for growth in measure_growth(samples, 200) if not growth.is_level] == []
