"""Code outside `fit` gives the values of plain Keras, and needs no other rank."""

import gc
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.programs import outside_fit as programs
from tests.programs.outside_fit import after_each_batch, check, create_model, fit, step_of, X, Y
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks, RanksFailed, run_on_ranks
from tests.support.references import plain_reference
from tfdist.errors import UnsupportedError, UsageError
from tfdist.state.placement import is_sharded

UNDISTRIBUTED = "outside of a distributed step"
DIFFERENT_AT_EXIT = "end with different weights"


def sgd():
    return keras.optimizers.SGD(0.1, momentum=0.9)


def run_equal_loops():
    tfdist.distribute()
    check(programs.plain_variables, "eager")
    check(programs.stateful_saved_model)
    unseeded = keras.Sequential([keras.Input((4,)), keras.layers.Dense(2)])
    step_of(unseeded, sgd())()


@pytest.mark.essential
def test_equal_loops_warn_once():
    output = run_on_ranks(run_equal_loops, Layout(2, 2, "tensorflow"), 120)
    assert output.count(UNDISTRIBUTED) == 1
    assert "@tfdist.data_parallel" in output
    assert DIFFERENT_AT_EXIT not in output


def alternate_with_distributed_steps(strategy):
    model = create_model()
    optimizer = sgd()
    undistributed = step_of(model, optimizer)
    distributed = tfdist.data_parallel(undistributed)
    undistributed()
    distributed(X, Y)

    # One update is broadcast, and the other is of rank 0's own model.
    if strategy.is_chief:
        undistributed()
    strategy.broadcast(model, optimizer)
    if strategy.is_chief:
        probe = create_model()
        step_of(probe, sgd())()
    undistributed()
    distributed(X, Y)
    if not strategy.is_chief:
        undistributed()
    with pytest.raises(tfdist.RankMismatchError, match="not assigned on rank 0"):
        distributed(X, Y)

    # Nothing from here may count at exit.
    strategy.broadcast(model, optimizer)
    if not strategy.is_chief:
        step_of(create_model(), sgd())()


def run_different_loops():
    strategy = tfdist.distribute()
    alternate_with_distributed_steps(strategy)

    rank = strategy.rank
    model = create_model()
    step = tf.function(step_of(model, sgd()))
    step(tf.constant(X + rank))
    with refused(tfdist.RankMismatchError, ranks=[1]):
        model.predict(X, verbose=0)
    strategy.broadcast(model)
    model.predict(X, verbose=0)
    step(tf.constant(X + rank))
    # The difference is reported even if the model is gone by then.
    del model, step
    gc.collect()
    step_of(create_model(), sgd())()


@pytest.mark.slow
def test_ranks_learn_that_their_weights_differ():
    with pytest.raises(RanksFailed, match="exited with code 1") as caught:
        run_on_ranks(run_different_loops, Layout(2, 1, "mpi"), 120)
    assert "each has trained a model of its own" in str(caught.value)
    assert "failed:" not in str(caught.value)


def run_loops_that_may_differ():
    def train(step, x, count=1):
        for _ in range(count):
            step(tf.constant(x))

    models = []
    for options in ({"check_input": "off"}, {}, {}):
        strategy = tfdist.HierarchicalStrategy(**options)
        with strategy.scope():
            models.append(create_model())
            step = tf.function(step_of(models[-1], sgd()))
            if options:
                train(step, X + strategy.rank)
            elif len(models) == 2:
                train(step, X, int(strategy.is_chief))
            else:  # as when rounding errors grow in a long run
                train(step, X * np.float32(1 + 1e-6 * strategy.rank), 20)
                train(step, X + strategy.rank)


@pytest.mark.slow
def test_weights_may_differ_on_purpose_by_one_ranks_training_or_by_rounding():
    output = run_on_ranks(run_loops_that_may_differ, Layout(2, 1, "mpi"), 120)
    assert output.count(DIFFERENT_AT_EXIT) == 3


def run_loops_within_one_call():
    def train(step, batches):
        for x in batches:
            step(x)

    for convert in (tf.data.Dataset.from_tensor_slices, tf.constant):
        strategy = tfdist.HierarchicalStrategy()
        # The ranks differ only after 20 updates, as when rounding errors grow.
        batches = convert(np.stack([X] * 20 + [X + strategy.rank]))
        with strategy.scope():
            tf.function(train)(tf.function(step_of(create_model(), sgd())), batches)


@pytest.mark.slow
def test_a_loop_within_one_call_only_warns_at_exit():
    output = run_on_ranks(run_loops_within_one_call, Layout(2, 1, "mpi"), 120)
    assert output.count(DIFFERENT_AT_EXIT) == 2


@pytest.mark.essential
@on_ranks(Layout(2, 1, "mpi"))
def test_a_distributed_step_discards_no_training_of_another_rank():
    def trained(x):
        model = create_model()
        step_of(model, sgd())(tf.constant(x))
        return model

    expected = plain_reference("one undistributed step", lambda: trained(X)(X).numpy())
    strategy = tfdist.distribute()
    rank = strategy.rank

    def check_predictions(model):
        np.testing.assert_allclose(model.predict(X, verbose=0), expected, rtol=1e-4, atol=1e-5)

    check_predictions(trained(X * np.float32(1 + 1e-6 * rank)))
    check_predictions(trained(X) if strategy.is_chief else create_model())

    model = trained(X + rank)
    for step in (lambda: model.predict(X, verbose=0), lambda: tfdist.data_parallel(model.call)(X)):
        with refused(tfdist.RankMismatchError, variable=..., ranks=[1]):
            step()
    strategy.broadcast(model)
    check_predictions(model)

    # The ranks have had equal weights by now.
    step_of(model, sgd())(tf.constant(X + rank))
    with refused(tfdist.RankMismatchError, variable=..., ranks=[1]):
        model.predict(X, verbose=0)
    strategy.broadcast(model)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_an_outer_optimizer_is_not_an_undistributed_loop():
    tfdist.distribute(sync=tfdist.sync.LocalSGD(2, outer_optimizer=sgd()))
    model = create_model()
    model.compile(sgd(), "mse")
    with mock.patch("tfdist.integration.outside.optimizers.on_primary", side_effect=AssertionError):
        fit(model)


@pytest.mark.slow
@on_ranks(Layout(1, 1), Layout(2, 2, "mpi"))
def test_programs_on_one_rank_alone():
    """The first and the last rank run different programs, so a hidden collective would fail."""
    strategy = tfdist.distribute()
    if strategy.is_chief:
        for mode in programs.MODES:
            check(programs.stateful_layers, mode)
            check(programs.plain_variables, mode)
            check(programs.tapes, mode)
    if strategy.rank == strategy.size - 1:
        check(programs.optimizer_options, "eager")
        check(programs.optimizer_options, "xla")
        check(programs.watched_variables)
        check(programs.mixed_precision)
        check(programs.exported_model)
        check(programs.stateful_saved_model)
    check(programs.around_fit, "xla")


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"))
def test_our_optimizers():
    def create():
        return [
            tfdist.optimizers.LARS(0.1),
            tfdist.optimizers.GradientAccumulation(sgd(), 2),
            tfdist.optimizers.DGC(0.1, sparsity=0.75, rampup=(), dense_below=0),
            tfdist.mixed_precision.LossScaleOptimizer(sgd(), initial_scale=2.0),
        ]

    strategy = tfdist.HierarchicalStrategy()
    mode = ("eager", "graph")[strategy.rank]
    expected = programs.values_of(programs.train_with(create(), "eager"))
    with strategy.scope():
        programs.assert_results(programs.train_with(create(), mode), expected)

        model = create_model()
        with refused(UnsupportedError, optimizer="KFAC"):
            step_of(model, tfdist.optimizers.KFAC(0.1))()
        model.compile(tfdist.optimizers.GradientAccumulation(sgd(), 3), "mse")
        fit(model)
        with refused(UsageError, optimizer="GradientAccumulation"):
            step_of(model, model.optimizer)()


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_sharded_optimizer_state():
    strategy = tfdist.distribute(shard_optimizer=True)
    check(programs.around_fit, "eager", shares_optimizer=False)

    model = create_model()
    model.compile(sgd(), "mse")
    traced = tf.function(step_of(model, model.optimizer))
    traced()

    def try_steps():
        for step in (traced, traced.python_function):
            with refused(UsageError, optimizer="SGD", variable=...):
                step()

    fit(model, callbacks=[after_each_batch(lambda: try_steps() if strategy.is_chief else None)])


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_sharded_weights():
    with mock.patch("tfdist.plans.shards.min_sharded_bytes", return_value=0):
        strategy = tfdist.distribute(shard_weights=True)
        for mode in ("eager", "xla"):
            check(programs.around_fit, mode)

        model = create_model()
        model.compile(sgd(), "mse")
        fit(model)
        assert is_sharded(model.weights[0])
        if strategy.is_chief:
            loss = step_of(model, model.optimizer)()
            assert step_of(model, model.optimizer)() < loss
            check(programs.exported_model)


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_scopes_and_other_strategies():
    early_model = create_model()
    early_optimizer = sgd()
    reference = create_model()
    step_of(reference, sgd())()
    mirrored = tf.distribute.MirroredStrategy(["CPU:0"])
    with mirrored.scope(), refused(UsageError, strategy="MirroredStrategy"):
        tfdist.distribute()

    strategy = tfdist.distribute()
    with refused(UsageError, strategy="MirroredStrategy"), tf.distribute.MirroredStrategy().scope():
        pass
    with refused(UsageError, strategy="MultiWorkerMirroredStrategy"):
        with tf.distribute.MultiWorkerMirroredStrategy().scope():
            pass

    for model, optimizer in ((early_model, sgd()), (create_model(), early_optimizer)):
        step_of(model, optimizer)()
        programs.assert_results(model.weights, reference.get_weights())

    # Only sync-on-read variables and `fit` work differently on two devices without other ranks.
    for mode in programs.MODES:
        check(programs.stateful_layers, mode)
    check(programs.exported_model)
    check(programs.stateful_saved_model)
    check(programs.around_fit, "xla")

    # Replicas see what an XLA function has written earlier in the same graph.
    counter = tf.Variable(0.0)
    increment = tf.function(lambda: counter.assign_add(1.0), jit_compile=True)

    @tf.function
    def increment_and_read():
        increment()
        return strategy.run(counter.read_value).values

    np.testing.assert_array_equal(increment_and_read(), [1, 1])

    # The first call may create all variables.
    for jit_compile in (False, True):
        unbuilt = keras.Sequential([programs.dense(6, activation="tanh"), programs.dense(2)])
        tf.function(step_of(unbuilt, sgd()), jit_compile=jit_compile)(X, Y)
        programs.assert_results(unbuilt.weights, reference.get_weights())

    model = create_model()
    optimizer = sgd()
    tf.distribute.experimental_set_strategy(None)
    step_of(model, optimizer)()
    programs.assert_results(model.weights, reference.get_weights())


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_predict_notices_an_update_at_the_end_of_a_table():
    strategy = tfdist.distribute()
    table = keras.layers.Embedding(2000, 1, embeddings_initializer="zeros")
    model = keras.Sequential([keras.Input((), dtype="int32"), table])
    last = np.array([1999, 1999], "int32")
    model.predict(last, verbose=0)
    if strategy.is_chief:
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(model(last))
        pairs = zip(tape.gradient(loss, table.weights), table.weights, strict=True)
        keras.optimizers.SGD(1.0).apply_gradients(pairs)
    np.testing.assert_array_equal(model.predict(last, verbose=0), [[-1], [-1]])


@pytest.mark.every_stack
@on_ranks(Layout(2, 1, "mpi"))
def test_an_update_on_one_rank_is_refused_under_mixed_precision():
    """Keras 2 wraps such a layer's variables, and forwards only the attributes that it lacks."""
    strategy = tfdist.distribute()
    layer = keras.layers.Dense(2, dtype="mixed_bfloat16")
    layer.build((None, 4))
    optimizer = sgd()
    optimizer.build(layer.trainable_variables)
    step = tfdist.data_parallel(lambda x: tf.reduce_mean(tf.cast(layer(x), tf.float32)))
    step(tf.ones((4, 4)))
    if strategy.is_chief:
        optimizer.apply_gradients([(tf.ones(v.shape), v) for v in layer.trainable_variables])
    with pytest.raises(tfdist.RankMismatchError):
        step(tf.ones((4, 4)))
