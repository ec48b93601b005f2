"""Training gives what one process gives, in every layout."""

import random
import traceback

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.references import alone, plain_reference
from tests.support.training import (
    assert_equal_on_all_ranks,
    assert_same_training,
    dense,
    init,
    mlp,
    some_data,
    train,
    train_ours,
    Trained,
)
from tfdist._compat.keras_version import KERAS_3

LAYOUTS = (Layout(2, 1, "mpi"), Layout(2, 2, "mpi"))
# These run only the checks that depend on the backend.
OTHER_LAYOUTS = (Layout(1, 1), Layout(1, 2), Layout(3, 1, "tensorflow"), Layout(2, 2, "horovod"))
L = keras.layers
CHECKS = []
CHECKS_OF_BACKENDS = []


def check(function):
    """Adds a function of the strategy to those that run on every rank of `LAYOUTS`."""
    CHECKS.append(function)
    return function


def check_of_backends(function):
    """Adds it for `OTHER_LAYOUTS` too."""
    CHECKS_OF_BACKENDS.append(function)
    return check(function)


@check_of_backends
def weights_and_history_equal_one_process(strategy):
    x, y = some_data()
    with_metrics = {
        "fit": {"batch_size": 12, "epochs": 3, "validation_data": (x[:20], y[:20])},
        "optimizer": lambda: keras.optimizers.SGD(0.1, momentum=0.9, nesterov=True),
        "metrics": lambda: ["accuracy", keras.metrics.AUC(name="auc")],
    }
    results = train(
        strategy,
        lambda: mlp(kernel_regularizer="l2"),
        (x, y),
        loss=lambda: "binary_crossentropy",
        **with_metrics,
    )
    assert_same_training(results)
    assert_equal_on_all_ranks(strategy, results[0][0].get_weights())
    assert_equal_on_all_ranks(strategy, [np.array(values) for values in results[0][1].values()])


@check_of_backends
def batches_that_replicas_do_not_divide(strategy):
    """No hang, no NaN, no sample left out, and each sample weighs the same: equal to one
    process.
    """
    # Batches of 7, and a last one of 3: less than the replicas of some layouts.
    x, y = some_data(samples=45)
    results = train(
        strategy,
        lambda: mlp(kernel_regularizer="l2"),
        (x, y),
        fit={"batch_size": 7, "epochs": 2},
        optimizer=lambda: keras.optimizers.SGD(0.1),
        loss=lambda: "mse",
        metrics=lambda: ["mae"],
    )
    assert_same_training(results)

    # A last batch of one sample: most replicas have none, in layers whose statistics would be NaN.
    def with_batch_norm():
        return keras.Sequential(
            [
                keras.Input((6,)),
                dense(4, 1),
                L.BatchNormalization(),
                L.LayerNormalization(),
                dense(1, 2),
            ]
        )

    model, history = train_ours(
        strategy,
        with_batch_norm,
        (x[:17], y[:17]),
        fit={"batch_size": 8, "epochs": 2},
        optimizer=lambda: keras.optimizers.SGD(0.01),
        loss=lambda: lambda t, p: tf.reduce_mean(tf.square(t - p)),
    )
    assert all(np.isfinite(weight).all() for weight in model.get_weights())
    assert np.isfinite(history["loss"]).all()
    assert_equal_on_all_ranks(strategy, model.get_weights())


@check
def every_sample_is_trained_on_once_also_when_shuffled(strategy):
    samples = np.eye(32, dtype="float32")
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((32,)), L.Dense(1, use_bias=False, kernel_initializer="zeros")]
        )
        # Batches of 5; the last one has 2 samples.
        model.compile(keras.optimizers.SGD(1.0), lambda t, p: 5 * p[:, 0])
    model.fit(samples, np.zeros((32, 1)), batch_size=5, epochs=2, shuffle=True, verbose=0)
    counts = -model.get_weights()[0][:, 0]
    last_batch = np.isclose(counts, 3.5) | np.isclose(counts, 5.0)
    assert ((np.isclose(counts, 2.0)) | last_batch).all(), counts
    # Each batch moves the weights by 5 in total.
    assert counts.sum() == pytest.approx(2 * (6 * 5 + 5), rel=1e-5)

    # A dataset that Keras does not shuffle for the user.
    model.set_weights([np.zeros((32, 1))])
    dataset = tf.data.Dataset.from_tensor_slices((samples, np.zeros((32, 1)))).shuffle(32).batch(4)
    with strategy.scope():
        model.compile(keras.optimizers.SGD(1.0), lambda t, p: 4 * p[:, 0])
    model.fit(dataset, epochs=3, shuffle=False, verbose=0)
    np.testing.assert_allclose(model.get_weights()[0], -3.0, atol=1e-5)


@check_of_backends
def evaluate_and_predict(strategy):
    x, y = some_data(samples=37)

    def results_of(model):
        model.compile("sgd", "mse", metrics=["mae"])
        return {
            **{
                f"evaluate {size}": np.array(model.evaluate(x, y, batch_size=size, verbose=0))
                for size in (8, 5)
            },
            **{f"predict {size}": model.predict(x, batch_size=size, verbose=0) for size in (8, 5)},
            "predict_on_batch": model.predict_on_batch(x[:7]),
            "train_on_batch": np.array([model.train_on_batch(x[:7], y[:7]) for _ in range(3)]),
            "test_on_batch": np.array(model.test_on_batch(x[:9], y[:9])),
            "weights": np.concatenate([weight.ravel() for weight in model.get_weights()]),
        }

    with strategy.scope():
        actual = results_of(mlp())
    for name, expected in plain_reference(
        "evaluate and predict", lambda: results_of(mlp())
    ).items():
        np.testing.assert_allclose(actual[name], expected, rtol=1e-4, atol=1e-5, err_msg=name)


class Record(keras.callbacks.Callback):
    """Records the logs of each batch."""

    def __init__(self):
        super().__init__()
        self.seen = []

    def on_train_batch_end(self, batch, logs=None):
        self.seen.append([float(logs[name]) for name in sorted(logs)])


@check
def logs_are_global_and_callbacks_act_alike(strategy):
    x, y = some_data(samples=40)

    def trained():
        model = mlp()
        record = Record()
        model.compile(keras.optimizers.SGD(0.2), "mse", metrics=["mae"])
        callbacks = [
            record,
            keras.callbacks.EarlyStopping(
                "val_loss", mode="max", patience=2, restore_best_weights=True
            ),
            keras.callbacks.ReduceLROnPlateau("val_loss", mode="max", patience=1, factor=0.5),
        ]
        fit = {
            "batch_size": 8,
            "epochs": 9,
            "shuffle": False,
            "verbose": 0,
            "validation_data": (x[:13], y[:13]),
        }
        history = model.fit(x, y, callbacks=callbacks, **fit).history
        return Trained(model, history), np.array(record.seen)

    with strategy.scope():
        ours, our_batches = trained()
    plain, plain_batches = plain_reference("logs and callbacks", trained)
    assert len(ours.history["loss"]) < 9
    assert_same_training([(ours, ours.history), (plain, plain.history)])
    np.testing.assert_allclose(our_batches, plain_batches, rtol=1e-4, atol=1e-5)
    assert_equal_on_all_ranks(strategy, [our_batches])


@check
def embeddings(strategy):
    rng = np.random.default_rng(1)
    tokens = rng.integers(0, 9, size=(24, 5))  # many duplicates, in and across replicas
    target = rng.normal(size=(24, 1)).astype("float32")

    def embedding():
        return keras.Sequential(
            [
                keras.Input((5,), dtype="int32"),
                L.Embedding(9, 3, embeddings_initializer=init(1)),
                L.Flatten(),
                dense(1, 2),
            ]
        )

    common = {
        "fit": {"batch_size": 10, "epochs": 2},
        "optimizer": lambda: keras.optimizers.Adam(0.01),
        "loss": lambda: "mse",
    }
    # Keras 3's Adam squares the slices of a duplicate token one by one; for SGD they are added up
    # before they are sent.
    assert_same_training(train(strategy, embedding, (tokens, target), **common))
    assert_same_training(
        train(
            strategy,
            embedding,
            (tokens, target),
            **common | {"optimizer": lambda: keras.optimizers.SGD(0.1)},
        )
    )


@check
def gradients_that_are_none_frozen_layers_and_mixed_dtypes(strategy):
    def build():
        inputs = keras.Input((6,))
        hidden = dense(4, 4, dtype="float64", activation="tanh")(inputs)
        frozen = dense(4, 5, trainable=False)(inputs)
        model = keras.Model(
            inputs,
            dense(1, 6)(L.Concatenate()([L.Activation("linear", dtype="float32")(hidden), frozen])),
        )
        model.add_weight(shape=(6, 3), initializer="ones", name="unused")
        return model

    sgd = {
        "optimizer": lambda: keras.optimizers.SGD(0.1),
        "loss": lambda: "mse",
        "fit": {"batch_size": 6, "epochs": 2},
    }
    with (
        pytest.warns(UserWarning, match="Gradients do not exist")
        if KERAS_3
        else tf.name_scope("none")
    ):
        results = train(strategy, build, some_data(samples=24), **sgd)
    assert_same_training(results)


@check
def batch_norm_statistics_are_those_of_all_replicas(strategy):
    x, y = some_data(samples=48)
    x[24:] += 5

    def build(synchronized):
        kwargs = {"synchronized": True} if synchronized else {}
        return keras.Sequential([keras.Input((6,)), L.BatchNormalization(**kwargs), dense(1, 1)])

    for synchronized in (False, True):
        results = train(
            strategy,
            lambda synchronized=synchronized: build(synchronized),
            (x, y),
            fit={"batch_size": 12, "epochs": 2},
            optimizer=lambda: "adam",
            loss=lambda: "mse",
        )
        assert_equal_on_all_ranks(strategy, results[0][0].get_weights())
        if synchronized:
            assert_same_training(results)
        # Each replica normalises by its own samples, as everywhere; the mean that it keeps is still
        # that of all samples.
        else:
            index = next(i for i, name in enumerate(results[1][0].names) if "moving_mean" in name)
            means = [model.get_weights()[index] for model, _ in results]
            np.testing.assert_allclose(*means, atol=1e-5)


@check
def custom_loops(strategy):
    x, y = some_data(samples=40)
    with strategy.scope():
        weight = tf.Variable([[0.5]] * 6)
        steps = tf.Variable(
            0,
            trainable=False,
            synchronization=tf.VariableSynchronization.ON_READ,
            aggregation=tf.VariableAggregation.ONLY_FIRST_REPLICA,
        )
    dataset = strategy.experimental_distribute_dataset(
        tf.data.Dataset.from_tensor_slices((x, y)).batch(8)
    )

    def gradient(batch):
        with tf.GradientTape() as tape:
            loss = tf.nn.compute_average_loss(
                tf.reduce_sum((batch[0] @ weight - batch[1]) ** 2, 1), global_batch_size=8
            )
        return tf.distribute.get_replica_context().all_reduce(
            "SUM", tape.gradient(loss, weight)
        ), loss

    def step(batch):
        grad, loss = gradient(batch)
        weight.assign_sub(0.1 * grad)
        steps.assign_add(1)
        return loss

    @tf.function
    def train_step(batch):
        return strategy.reduce("SUM", strategy.run(step, args=(batch,)), axis=None)

    expected = np.full((6, 1), 0.5, "float32")
    for index, batch in enumerate(dataset):
        loss = train_step(batch)
        samples = slice(8 * index, 8 * index + 8)
        error = x[samples] @ expected - y[samples]
        np.testing.assert_allclose(loss, (error**2).sum() / 8, rtol=1e-4)
        expected = expected - 0.1 * 2 * x[samples].T @ error / 8
    np.testing.assert_allclose(weight.numpy(), expected, atol=1e-5)
    assert int(steps.numpy()) == 5  # a per-replica counter is not reduced


@check
def weights_start_equal_and_broadcast(strategy):
    with strategy.scope():  # without a seed: each rank draws its own
        model = keras.Sequential([keras.Input((6,)), L.Dense(8), L.Dense(1)])
        model.compile(keras.optimizers.SGD(0.0, momentum=0.9), "mse")
    x, y = some_data(samples=12)
    model.fit(x, y, batch_size=6, verbose=0)
    assert_equal_on_all_ranks(strategy, model.get_weights())

    if strategy.is_chief:
        model.set_weights([np.full_like(weight, 0.25) for weight in model.get_weights()])
    with strategy.scope():
        optimizer = keras.optimizers.SGD(0.1 * (1 + strategy.rank))
    if strategy.is_chief:
        optimizer.iterations.assign(7)
    strategy.broadcast(model, optimizer)
    assert all((weight == 0.25).all() for weight in model.get_weights())
    assert int(optimizer.iterations.numpy()) == 7

    class Unbuilt(keras.Model):
        def __init__(self):
            super().__init__()
            self.first = L.Dense(4, activation="tanh")
            self.second = L.Dense(1)

        def call(self, inputs):
            return self.second(self.first(inputs))

    with strategy.scope():
        model = Unbuilt()
        model.compile("adam", "mse")
    model.fit(x, y, batch_size=6, verbose=0)
    assert_equal_on_all_ranks(strategy, model.get_weights())
    assert strategy.verbose == int(strategy.rank == 0)


@check
def steps_are_traced_once(strategy):
    traces = []

    class Counting(keras.Model):
        def __init__(self):
            super().__init__()
            self.dense = L.Dense(1)

        def call(self, inputs):
            return self.dense(inputs)

        def train_step(self, data):
            traces.append(1)
            return super().train_step(data)

    with strategy.scope():
        model = Counting()
        model.compile("sgd", "mse")
    x, y = some_data(samples=45)
    model.fit(x, y, batch_size=8, epochs=1, verbose=0)
    before = len(traces)
    model.fit(x, y, batch_size=8, epochs=2, verbose=0)
    assert len(traces) == before


def run_checks(checks):
    """Runs all checks in one launch, so that a failure hides none of the later ones."""
    strategy = tfdist.HierarchicalStrategy()
    failed = []
    for run_check in checks:
        try:
            run_check(strategy)
        except AssertionError:
            failed.append(traceback.format_exc())
            # The log keeps the failure if a later check hangs.
            print(failed[-1], flush=True)
    assert not failed, "\n".join(failed)


@pytest.mark.slow
@on_ranks(*LAYOUTS, timeout_s=400)
def test_training():
    run_checks(CHECKS)


@pytest.mark.slow(except_for=["tensorflow-3x1"])
@pytest.mark.essential(only=["tensorflow-3x1"])
@on_ranks(*OTHER_LAYOUTS, timeout_s=400)
def test_training_in_other_layouts():
    run_checks(CHECKS_OF_BACKENDS)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "horovod"))
def test_a_rank_may_train_a_model_of_its_own_in_between():
    """Horovod finds operations by name, and Keras numbers what it creates on each rank."""
    strategy = tfdist.HierarchicalStrategy()
    x, y = some_data()

    def fitted():
        model = mlp()
        model.compile("adam", "mse")
        model.fit(x, y, batch_size=8, verbose=0)
        return model

    if strategy.is_chief:
        with alone():
            fitted()
    with strategy.scope():
        model = fitted()
    assert_equal_on_all_ranks(strategy, model.get_weights())


@pytest.mark.slow
@pytest.mark.every_stack(only=["mpi-2x1"])
@on_ranks(Layout(2, 1, "mpi"))
def test_ranks_shuffle_alike_without_a_seed_of_the_user():
    before = random.getstate()
    order = list(tf.data.Dataset.range(16).shuffle(16, seed=3).as_numpy_iterator())
    strategy = tfdist.HierarchicalStrategy()
    assert list(tf.data.Dataset.range(16).shuffle(16, seed=3).as_numpy_iterator()) == order
    assert strategy.rank or random.getstate() == before  # Keras draws initial weights from it
    samples = np.eye(32, dtype="float32")
    zeros = np.zeros((32, 1))
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((32,)), L.Dense(1, use_bias=False, kernel_initializer="zeros")]
        )
        model.compile(keras.optimizers.SGD(1.0), lambda t, p: 8 * p[:, 0])
    model.fit(samples, zeros, batch_size=8, epochs=2, shuffle=True, verbose=0)
    model.fit(
        tf.data.Dataset.from_tensor_slices((samples, zeros)).shuffle(32).batch(8),
        epochs=2,
        shuffle=False,
        verbose=0,
    )
    np.testing.assert_allclose(model.get_weights()[0], -4.0, atol=1e-5)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), Layout(2, 2, "mpi"))
def test_data_that_each_rank_has_for_itself():
    strategy = tfdist.HierarchicalStrategy()
    samples = np.eye(32, dtype="float32")[16 * strategy.rank : 16 * strategy.rank + 16]
    own = tf.data.Dataset.from_tensor_slices((samples, np.zeros((16, 1))))

    def from_function(context):
        assert (context.num_input_pipelines, context.input_pipeline_id) == (2, strategy.rank)
        return own.batch(context.get_per_replica_batch_size(8))

    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((32,)), L.Dense(1, use_bias=False, kernel_initializer="zeros")]
        )
        model.compile(keras.optimizers.SGD(1.0), lambda t, p: 8 * p[:, 0])
    dataset = strategy.distribute_datasets_from_function(from_function)
    model.fit(dataset, epochs=1, steps_per_epoch=4, shuffle=False, verbose=0)
    np.testing.assert_allclose(model.get_weights()[0], -1.0, atol=1e-5)

    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
    model.set_weights([np.zeros((32, 1))])
    model.fit(own.batch(4).with_options(options), shuffle=False, verbose=0)
    np.testing.assert_allclose(model.get_weights()[0], -1.0, atol=1e-5)
