"""Asynchronous SGD against a NumPy twin and against plain Keras."""

import functools
import os

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks, run_on_ranks
from tests.support.references import plain_reference, tfdist_reference
from tests.support.sync.asynchronous import (
    adam,
    assert_matches_twin,
    fit,
    linear_model,
    momentum_sgd,
    RATE,
    Record,
)
from tests.support.training import assert_equal_on_all_ranks
from tfdist.callbacks.rate_factor import RateFactor
from tfdist.comm.backends.p2p.buffer_pool import BufferPool
from tfdist.errors import InvalidArgumentError
from tfdist.sync import Asynchronous
from tfdist.sync.policies.parameter_server.compensator import Compensator
from tfdist.sync.policies.parameter_server.layout import Layout as VariableLayout
from tfdist.sync.policies.parameter_server.packing import Trained
from tfdist.sync.policies.parameter_server.statistics import Kind, Statistic, Statistics

if keras.__version__ < "3":
    pytest.skip("`Asynchronous` needs Keras 3", allow_module_level=True)

SGD = functools.partial(keras.optimizers.SGD, RATE, momentum=0.5)


def check_twin(sync, optimizer, step, callbacks=()):
    strategy = tfdist.HierarchicalStrategy(sync=sync)
    model = linear_model(strategy, optimizer)
    record = Record()
    history = fit(model, [record, *callbacks], epochs=3)
    state = [variable.numpy() for variable in model.optimizer.variables]
    assert_equal_on_all_ranks(strategy, [*model.get_weights(), *state, history["loss"]])
    if strategy.is_chief:
        assert_matches_twin(model, history, record, step, sync.compensation)
        arrivals = [arrival for epoch in record.epochs for arrival in epoch]
        assert {arrival.worker for arrival in arrivals} == {0, 1, 2}
        assert 0 < max(arrival.staleness for arrival in arrivals) <= (sync.max_staleness or 99)


@pytest.mark.essential
@on_ranks(Layout(3, 1, "mpi"))
def test_a_twin_that_replays_the_arrivals_gets_the_same_weights():
    check_twin(Asynchronous(), SGD, momentum_sgd())
    check_twin(Asynchronous(max_staleness=2), lambda: keras.optimizers.Adam(RATE), adam())


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow"))
def test_compensation_and_schedules_follow_the_updates_of_the_server():
    check_twin(Asynchronous(compensation="delay"), SGD, momentum_sgd())
    check_twin(Asynchronous(compensation="rate"), SGD, momentum_sgd())

    class Falling(RateFactor):
        def factor(self, update):
            return 1 / (1 + update / 10)

    def falling(update):
        return RATE / (1 + update / 10)

    check_twin(Asynchronous(), SGD, momentum_sgd(falling), [Falling(unit="step")])
    schedule = keras.optimizers.schedules.InverseTimeDecay(RATE, 10, 1.0)
    check_twin(
        Asynchronous(),
        lambda: keras.optimizers.Adam(schedule),
        adam(lambda update: falling(update) / (1 + update / 10)),
        [Falling(unit="step")],
    )


def train_text_model(case):
    """Returns the weights, optimizer state and logs of a model with most kinds of state."""
    keras.utils.set_random_seed(0)
    keras.mixed_precision.set_global_policy("mixed_float16" if case == "float16" else "float32")
    rng = np.random.default_rng(0)
    x = rng.integers(0, 20, (45, 5))
    y = x.sum(1) % 3
    model = keras.Sequential(
        [
            keras.Input((5,), dtype="int32"),
            keras.layers.Embedding(20, 6),
            keras.layers.Conv1D(4, 2, use_bias=False),
            keras.layers.BatchNormalization(momentum=0.8),
            keras.layers.GlobalMaxPooling1D(),
            keras.layers.Dense(3, "softmax", dtype="float32"),
        ]
    )
    optimizer = keras.optimizers.SGD(0.1, momentum=0.9, use_ema=case == "xla")
    callbacks = [keras.callbacks.LearningRateScheduler(lambda epoch, rate: 0.8 * rate)]
    data = {"x": x, "y": y, "batch_size": 8, "shuffle": False}
    if case == "adamw":
        optimizer = keras.optimizers.AdamW(0.01, weight_decay=0.5, global_clipnorm=0.5)
        optimizer.exclude_from_weight_decay(var_names=["gamma"])
        of_unknown_length = tf.data.Dataset.from_tensor_slices((x, y)).filter(lambda x, y: True)
        data = {"x": of_unknown_length.batch(8), "shuffle": False}
    if case == "float16":  # the first steps overflow
        optimizer = keras.optimizers.LossScaleOptimizer(optimizer, 2.0**19, 5)
    if case == "lars":
        optimizer = tfdist.optimizers.LARS(0.5, trust_coefficient=0.05)
        callbacks = [tfdist.callbacks.CosineAnnealing(3)]
        endless = tf.data.Dataset.from_tensor_slices((x, y)).repeat().batch(8)
        data = {"x": endless, "steps_per_epoch": 4, "shuffle": False}
    model.compile(
        optimizer,
        "sparse_categorical_crossentropy",
        metrics=["accuracy"],
        jit_compile=case == "xla",
    )
    history = model.fit(
        **data, validation_data=(x[:8], y[:8]), epochs=3, verbose=0, callbacks=callbacks
    )
    state = [variable.numpy() for variable in model.optimizer.variables]
    return [*model.get_weights(), *state, *(logs for _, logs in sorted(history.history.items()))]


def check_one_process(strategy, case):
    reference = tfdist_reference if case == "lars" else plain_reference
    expected = reference(("asynchronous", case), functools.partial(train_text_model, case))
    with strategy.scope():
        actual = train_text_model(case)
    tolerance = 2e-3 if case == "float16" else 1e-5
    for ours, theirs in zip(actual, expected, strict=True):
        np.testing.assert_allclose(ours, theirs, rtol=tolerance, atol=tolerance, err_msg=case)


def take_turns():
    strategy = tfdist.HierarchicalStrategy(sync=Asynchronous(max_staleness=0))
    check_one_process(strategy, os.environ["TFDIST_TEST_CASE"])


@pytest.mark.slow
@pytest.mark.parametrize("case", ["float16", "lars", "xla", "adamw"])
def test_without_staleness_the_result_is_that_of_one_process(case):
    run_on_ranks(take_turns, Layout(2, 1, "mpi"), 240, {"TFDIST_TEST_CASE": case})


@pytest.mark.slow
@on_ranks(Layout(1), Layout(1, 1, "tensorflow", most=1))
def test_one_rank_gets_the_result_of_plain_keras():
    """An elastic job of one rank runs the server; any other ignores `sync`."""
    check_one_process(tfdist.HierarchicalStrategy(sync=Asynchronous()), "adamw")


@pytest.mark.parametrize("compensation", ["delay", "rate"])
def test_a_sparse_gradient_is_corrected_as_its_dense_form_is(compensation):
    table = tf.Variable(tf.zeros([4, 2]))
    now, then, values = np.random.default_rng(0).normal(size=(3, 8))
    values = values.reshape(4, 2)
    indices = np.array([3, 1, 3, 0])

    def dense(values):
        return tf.math.unsorted_segment_sum(values, indices, 4).numpy().ravel()

    of_slices = Compensator(compensation, Trained([], [table]))
    of_tensors = Compensator(compensation, Trained([table], []))
    for staleness in (0, 3):
        _, corrected, _ = of_slices.correct([np.zeros(0), values, indices], staleness, now, then)
        (expected,) = of_tensors.correct([dense(values)], staleness, now, then)
        np.testing.assert_allclose(dense(corrected), expected)


def test_stale_statistics_count_as_if_their_batch_came_last():
    variance, last = tf.Variable([1.0]), tf.Variable(False)
    calls = tf.Variable(0, dtype=tf.int64)
    statistics = Statistics(
        [
            Statistic(variance, Kind.AVERAGE, 0.5, calls),
            Statistic(calls, Kind.SUM),
            Statistic(last, Kind.LAST),
        ]
    )

    def packed(variance, calls, last):
        return [np.float32([variance]), np.int64([2**60 + calls]), np.array([last])]

    # Two calls, each with a variance of 0.02. Adding the change of -0.735 would end below 0.
    merged = statistics.merge(packed(0.1, 7, True), packed(1, 1, False), packed(0.265, 3, False))
    np.testing.assert_allclose(merged[0], [0.25 * 0.1 + 0.75 * 0.02], rtol=1e-5)
    assert [one.tolist() for one in merged[1:]] == [[2**60 + 9], [False]]
    assert [one.dtype for one in merged] == ["float32", "int64", "bool"]


def test_a_write_to_loaded_weights_leaves_the_array_of_the_server_as_it_is():
    """A callback may write. These sizes let TensorFlow split without a copy."""
    model = keras.Sequential([keras.Input((16,)), keras.layers.Dense(16)])
    model.compile("sgd", "mse")
    variables = [weight.value for weight in model.trainable_weights]
    layout = VariableLayout(model, Trained(variables, []), [])
    weights = BufferPool().take(17 * 16, np.dtype("float32"))
    weights[:] = 1
    layout.load(weights)
    for variable in variables:
        variable.assign_sub(tf.ones_like(variable))
    np.testing.assert_array_equal(layout.pack_weights(), 0)
    np.testing.assert_array_equal(weights, 1)


@pytest.mark.parametrize(
    "arguments",
    [
        {"max_staleness": -1},
        {"max_staleness": 1.5},
        {"max_staleness": float("inf")},
        {"compensation": "none"},
    ],
    ids=str,
)
def test_invalid_settings_are_refused(arguments):
    with refused(InvalidArgumentError, **arguments):
        Asynchronous(**arguments)
