"""The calls of a script around `fit`: barriers, Python values, and code for rank 0 alone."""

import io
import os
import pathlib
import signal
import time

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist._compat.keras_version import KERAS_3
from tfdist.callbacks import RankZeroOnly
from tfdist.cluster.launch import JOINING
from tfdist.errors import (
    ArgumentTypeError,
    InvalidArgumentError,
    RankMismatchError,
    UnsupportedError,
    UsageError,
)

X = np.ones((12, 1), "float32")


def create_model():
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    return model


class EventLog(keras.callbacks.Callback):
    def on_epoch_end(self, epoch, logs=None):
        self.write(f"{epoch}/{self.params['epochs']}")

    def on_test_end(self, logs=None):
        self.write("test")

    def write(self, event):
        with open("events", "a") as file:
            print(event, file=file)


def events():
    return pathlib.Path("events").read_text().split()


def check_objects(strategy):
    def value_of(rank):
        return {"name": "é\n" * rank, (1, 2): [None, 2**70, {rank}], "array": np.arange(rank)}

    last = strategy.size - 1
    gathered = strategy.all_gather_object(value_of(strategy.rank))
    np.testing.assert_equal(gathered, [value_of(rank) for rank in range(strategy.size)])
    assert int(strategy.broadcast_object(tf.constant(strategy.rank), root_rank=last)) == last
    assert strategy.broadcast_object(None if strategy.is_chief else object()) is None

    with refused(UnsupportedError, rank=last, type="builtins.object"):
        strategy.all_gather_object(object() if strategy.rank == last else 1)
    for root_rank in (-1, strategy.size, "0"):
        with refused(InvalidArgumentError, root_rank=root_rank):
            strategy.broadcast_object(1, root_rank)
    with refused(UsageError, call="barrier"):
        tf.function(strategy.barrier, autograph=False)()


def check_reductions(strategy):
    rank = strategy.rank
    ranks = range(strategy.size)
    cases = [
        [0.1 + other for other in ranks],
        [0, 0.5, 2][: strategy.size],
        [2**40 + other for other in ranks],
        [np.float64(other) for other in ranks],
        [np.float32([other, -other]) for other in ranks],
        [np.full(10_000, float(other)) for other in ranks],
        [other == 0 for other in ranks],
        [1.0, np.nan, 2.0][: strategy.size],
    ]
    uneven = [np.array([1.0, 2, 6]), np.array([]), np.array([-5.0])][: strategy.size]
    for name, function in {"SUM": np.sum, "mean": np.mean, "MIN": np.min, "MAX": np.max}.items():
        for values in cases:
            actual = strategy.reduce(name, {"score": values[rank]})["score"]
            np.testing.assert_allclose(actual, function(values, 0), rtol=1e-14)
        actual = strategy.reduce(name, uneven[rank], axis=0)
        assert float(actual) == function(np.concatenate(uneven))
    assert type(strategy.reduce(tf.distribute.ReduceOp.MEAN, 0.0, axis=None)) is float
    assert float(strategy.reduce("MEAN", np.float16(60_000))) == 60_000

    ids = strategy.experimental_distribute_values_from_function(
        lambda context: tf.constant([float(context.replica_id_in_sync_group)])
    )

    def reduce_all():
        return [
            strategy.reduce("MIN", ids, 0),
            strategy.reduce("MAX", ids, 0),
            strategy.reduce("MEAN", rank + 1.0),
        ]

    expected = [0, strategy.topology.num_replicas - 1, (strategy.size + 1) / 2]
    np.testing.assert_allclose(reduce_all(), expected)
    np.testing.assert_allclose(tf.function(reduce_all)(), expected)

    with refused(InvalidArgumentError, reduce_op="MEDIAN"):
        strategy.reduce("MEDIAN", 1.0)
    if strategy.size > 1:
        with refused(RankMismatchError, shapes=[(other,) for other in ranks]):
            strategy.reduce("SUM", np.ones(rank))


def check_rank_zero(strategy):
    output = io.StringIO()
    strategy.print(1, 2, sep="-", file=output)
    assert output.getvalue() == ("1-2\n" if strategy.is_chief else "")

    @tfdist.rank_zero_only
    def write_late(text):
        time.sleep(0.2)
        return pathlib.Path("late").write_text(text)

    assert write_late("abc") == (3 if strategy.is_chief else None)
    strategy.barrier()
    assert pathlib.Path("late").read_text() == "abc"

    model = create_model()
    model.fit(X, X, epochs=2, verbose=0, callbacks=[RankZeroOnly(EventLog())])
    prebuilt = keras.callbacks.CallbackList([RankZeroOnly(EventLog())], model=model)
    model.evaluate(X, X, verbose=0, callbacks=prebuilt)
    strategy.barrier()
    assert events() == ["0/2", "1/2", "test"]


@pytest.mark.slow(except_for=["mpi-2x1"])
@pytest.mark.essential(only=["mpi-2x1"])
@on_ranks(
    Layout(), Layout(1, 2), Layout(2, 1, "mpi"), Layout(3, 1, "tensorflow"), Layout(2, 2, "horovod")
)
def test_everyday_calls():
    ran_before_strategy = tfdist.rank_zero_only(lambda: True)()
    strategy = tfdist.distribute()
    assert bool(ran_before_strategy) == strategy.is_chief
    assert (strategy.local_rank, strategy.local_size) == (strategy.rank, strategy.size)
    check_objects(strategy)
    check_reductions(strategy)
    check_rank_zero(strategy)
    if strategy.size > 1:
        with pytest.raises(RankMismatchError, match="root_rank=1"):
            strategy.broadcast_object(1, root_rank=strategy.rank)


def test_what_cannot_run_on_rank_zero_alone_is_refused():
    for callback in (keras.callbacks.ReduceLROnPlateau(), tfdist.callbacks.StepDecay({1: 0.1})):
        with refused(InvalidArgumentError, callback=type(callback).__name__):
            RankZeroOnly(callback)
    with refused(ArgumentTypeError, type="list"):
        RankZeroOnly([EventLog()])
    with refused(ArgumentTypeError, type="EventLog"):
        tfdist.rank_zero_only(EventLog())


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_rank_zero_reads_sharded_weights_while_the_others_wait():
    strategy = tfdist.distribute(shard_weights=True)
    model = keras.Sequential([keras.Input((1,)), *[keras.layers.Dense(512) for _ in range(2)]])
    model.compile("adam", "mse")
    save = keras.callbacks.LambdaCallback(on_epoch_end=lambda *_: model.save("epoch.keras"))
    model.fit(X, np.ones((12, 512)), verbose=0, callbacks=[RankZeroOnly(save)])
    weights = strategy.broadcast_object(tfdist.rank_zero_only(model.get_weights)())
    np.testing.assert_equal(weights, model.get_weights())


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_callbacks_reach_all_ranks_between_local_steps():
    strategy = tfdist.distribute(sync=tfdist.sync.LocalSGD(every_steps=2))
    means = []
    average = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: means.append(strategy.reduce("MEAN", strategy.rank))
    )
    create_model().fit(X, X, batch_size=4, verbose=0, callbacks=[average, RankZeroOnly(EventLog())])
    strategy.barrier()
    assert means == [0.5] * 3
    assert events() == ["0/1"]


class JoinThenFail(keras.callbacks.Callback):
    """Admits a worker in epoch 1, and kills rank 0 when epoch 2 begins."""

    def on_train_begin(self, logs=None):
        from keras.src.backend.tensorflow.trainer import reduce_per_replica

        # With `run_eagerly`, Keras does this to a Python number in the logs of a step.
        assert reduce_per_replica(0.5, self.model.distribute_strategy, "mean") == 0.5
        while JOINING in os.environ and not pathlib.Path("join").exists():
            time.sleep(0.05)

    def on_epoch_begin(self, epoch, logs=None):
        strategy = self.model.distribute_strategy
        if epoch == 2 and strategy.is_chief:
            os.kill(os.getpid(), signal.SIGKILL)
        if epoch == 1 and JOINING in os.environ:
            with refused(UnsupportedError, call="all_gather_object"):
                strategy.all_gather_object(1)
        strategy.barrier()

    def on_epoch_end(self, epoch, logs=None):
        strategy = self.model.distribute_strategy
        assert int(strategy.reduce("SUM", 1)) == [2, 3, 2][epoch]
        while epoch == 0 and not strategy._coordinator.has_join_requests:
            pathlib.Path("join").touch()
            time.sleep(0.05)
            strategy.barrier()


@pytest.mark.skipif(not KERAS_3, reason="elastic training needs Keras 3")
@on_ranks(Layout(2, 1, "tensorflow", lost=(0,), most=3), timeout_s=90)
def test_a_worker_joins_and_rank_zero_is_lost():
    if pathlib.Path("joined").exists():
        # This is the replacement of the killed rank.
        time.sleep(60)
    strategy = tfdist.distribute()
    if JOINING in os.environ:
        pathlib.Path("joined").touch()
    assert strategy.broadcast_object(f"from {strategy.rank}") == "from 0"
    assert strategy.reduce("MEAN", strategy.rank) == 0.5
    assert strategy.reduce("SUM", {"count": tf.constant(strategy.rank + 1.0)})["count"] == 3
    means = strategy.reduce("MEAN", np.full(20_000, strategy.rank + 1, "float32"))
    np.testing.assert_array_equal(means, 1.5)
    np.testing.assert_array_equal(strategy.gather(tf.constant([strategy.rank]), 0), [0, 1])
    if JOINING in os.environ:
        with refused(UnsupportedError, call="reduce"):
            tf.function(lambda: strategy.reduce("SUM", tf.constant(1.0)))()
    strategy.barrier()

    callbacks = [RankZeroOnly(EventLog()), JoinThenFail()]
    create_model().fit(X, X, batch_size=6, epochs=3, verbose=0, callbacks=callbacks)
    assert strategy.all_gather_object(tfdist.rank_zero_only(lambda: 1)()) == [1, None]
    assert events() == ["0/3", "1/3", "2/3"]
