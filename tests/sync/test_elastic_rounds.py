"""Local steps in an elastic job, where a rank is lost and a worker joins."""

import itertools
import os
import signal
import time
from unittest import mock

import keras
import numpy as np
import pytest

import tfdist
from tests.step.feature_sets import before_batch
from tests.support.callbacks.snapshot import snapshot
from tests.support.elastic.features import Churn, distribute, JOB
from tests.support.elastic.fit import Slow, some_rows
from tests.support.harness import Layout, on_ranks
from tests.support.rank import this_rank
from tests.support.training import assert_equal_on_all_ranks
from tfdist.callbacks import CheckpointAndResume
from tfdist.elastic.retry import Retrier
from tfdist.state.placement import placement_of
from tfdist.sync import BoundedStaleness, DiLoCo, LocalSGD

if keras.__version__ < "3":
    pytest.skip("elastic training needs Keras 3", allow_module_level=True)

BATCHES = np.arange(96).reshape(8, 12)


def descend(kernel, batches):
    x, y = some_rows(96)
    for rows in batches:
        kernel = kernel - 0.05 * 2 * x[rows].T @ (x[rows] @ kernel - y[rows]) / len(rows)
    return kernel


def train(strategy, epochs, callbacks=(), **settings):
    keras.utils.set_random_seed(0)
    x, y = some_rows(96)
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((8,)), keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")]
        )
        model.compile(keras.optimizers.SGD(0.05, **settings), "mse")
    model.fit(
        x, y, batch_size=12, shuffle=False, epochs=epochs, verbose=0, callbacks=list(callbacks)
    )
    return model


def rule(x, y, steps_of_rank):
    """One epoch of 8 batches in rounds of 4, of ranks that have finished so many rounds."""
    kernel = np.zeros((8, 1))
    for number in range(2):
        ends = []
        for rank, rounds in enumerate(steps_of_rank):
            own = kernel
            for batch in range(4 * number, 4 * number + 4):
                # The samples of a batch are those of the ranks that are there when it is read.
                rows = slice(12 * batch + 4 * rank, 12 * batch + 4 * rank + 4)
                own = own - 0.05 * 2 * x[rows].T @ (x[rows] @ own - y[rows]) / 4
            if number < rounds:
                ends.append(own)
        kernel = np.mean(ends, 0)
    return kernel


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(1,)))
def test_a_lost_rank_costs_its_local_steps_only():
    strategy = tfdist.HierarchicalStrategy(sync=LocalSGD(4), elastic=True)
    counts = []

    class Death(keras.callbacks.Callback):
        """Ends rank 1 in its second round."""

        def on_train_batch_end(self, batch, logs=None):
            counts.append(self.model.metrics[0].count.numpy())
            if batch == 5 and strategy.size == 3 and strategy.rank == 1:
                os.kill(os.getpid(), signal.SIGKILL)

    model = train(strategy, 1, [Death()])
    assert strategy.size == 2
    np.testing.assert_allclose(model.get_weights()[0], rule(*some_rows(96), (2, 1, 2)), atol=1e-5)
    assert model.metrics[0].count.numpy() == 2 * 8 * counts[0], (
        "the metrics lack a survivor's samples"
    )


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow", most=3))
def test_workers_join_between_rounds():
    strategy = tfdist.HierarchicalStrategy(sync=DiLoCo(4), elastic=True)
    model = train(strategy, 16, [Slow()])
    assert strategy.size == 3
    assert_equal_on_all_ranks(
        strategy,
        [*model.get_weights(), *(v.numpy() for v in strategy.extended.runner.sync.variables())],
    )


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(1,)))
def test_a_rank_that_is_lost_before_the_start_step_costs_nothing():
    strategy = tfdist.HierarchicalStrategy(sync=LocalSGD(4, start_step=4), elastic=True)

    def die(batch, logs):
        if batch == 3 and strategy.size == 3 and strategy.rank == 1:
            os.kill(os.getpid(), signal.SIGKILL)

    model = train(strategy, 1, [keras.callbacks.LambdaCallback(on_train_batch_begin=die)])
    start = descend(np.zeros((8, 1)), BATCHES[:4])
    expected = (descend(start, BATCHES[4:, :6]) + descend(start, BATCHES[4:, 6:])) / 2
    np.testing.assert_allclose(model.get_weights()[0], expected, atol=1e-5)


def check_joining(start_step):
    """With rounds of one step, the number of ranks does not matter."""
    sync = LocalSGD(1, start_step, outer_optimizer=keras.optimizers.SGD(1.0))
    strategy = tfdist.HierarchicalStrategy(sync=sync, elastic=True)
    model = train(strategy, 16, [Slow()], use_ema=True)
    assert strategy.size == 3
    kernel = np.zeros((8, 1))
    average = None
    for rows in 16 * list(BATCHES):
        kernel = descend(kernel, [rows])
        average = kernel if average is None else 0.99 * average + 0.01 * kernel
    np.testing.assert_allclose(model.get_weights()[0], average, atol=1e-5)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow", most=3))
def test_a_worker_joins_before_the_start_step():
    check_joining(start_step=120)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow", most=3))
def test_a_worker_joins_after_the_start_step():
    check_joining(start_step=2)


class MidRoundChurn(Churn):
    """Kills rank 1 within a round, and records the kernel before and after each step of the last
    epoch.
    """

    def __init__(self):
        super().__init__()
        self.before = []
        self.after = []

    def on_train_batch_begin(self, batch, logs=None):
        if (self.epoch, batch, this_rank()) == (2, 1, 1):
            os.kill(os.getpid(), signal.SIGKILL)
        self.before = [*self.before[-7:], self.model.get_weights()[0]]

    def on_train_batch_end(self, batch, logs=None):
        self.after = [*self.after[-7:], self.model.get_weights()[0]]
        super().on_train_batch_end(batch)

    def on_epoch_end(self, epoch, logs=None):
        strategy = self.model.distribute_strategy
        outer = [variable.numpy() for variable in strategy.extended.runner.sync.variables()]
        assert_equal_on_all_ranks(strategy, [*self.model.get_weights(), *outer])

    def applied(self, step):
        """The gradient that momentum SGD was given."""
        change = np.subtract(self.after, self.before)
        return (0.5 * change[step - 1] - change[step]) / 0.05


def gradient(rows):
    x, y = some_rows(96)
    return x[rows].T @ y[rows] / len(rows)


def train_with_churn(sync, callbacks=(), jit=False, **options):
    """Gradients do not depend on the weights, so they can be told from the steps."""
    strategy = distribute(sync=sync, **options)
    churn = MidRoundChurn()
    model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(1, kernel_initializer="zeros")])
    optimizer = keras.optimizers.LossScaleOptimizer(keras.optimizers.SGD(0.05, 0.5))
    model.compile(optimizer, lambda y, output: keras.ops.sum(y * output, -1), jit_compile=jit)
    with mock.patch("tfdist.comm.reducers.base._WORTH_COMPRESSING_BYTES", 0):
        model.fit(*some_rows(96), 12, 4, 0, [churn, *callbacks], shuffle=False)
    assert_equal_on_all_ranks(strategy, [variable.numpy() for variable in optimizer.variables])
    return strategy, churn


def assert_little_is_lost(model):
    expected = sum(
        -0.1 * (1 - 0.5 ** (32 - step)) * gradient(BATCHES[step % 8]) for step in range(32)
    )
    np.testing.assert_allclose(model.get_weights()[0], expected, atol=0.1)


def check_hosts(callbacks=(), **options):
    sync = LocalSGD(4, scope="hosts")
    callbacks = [*callbacks, CheckpointAndResume("saved", every_steps=3)]
    strategy, churn = train_with_churn(sync, callbacks, most=4, per_host=2, **options)
    assert_little_is_lost(churn.model)
    rows = BATCHES[:, :4] if strategy.rank == 0 else BATCHES[:, 4:]
    for step in range(1, 8):
        np.testing.assert_allclose(churn.applied(step), gradient(rows[step]), atol=1e-5)
    np.testing.assert_array_equal(
        *strategy.extended.group.all_gather_stacked(np.array(churn.after))[1:]
    )


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(1,), most=4))
def test_the_ranks_of_a_host_step_together_again():
    check_hosts()


@pytest.mark.slow
@on_ranks(Layout(3, 2, "tensorflow", lost=(1,), most=4))
def test_a_host_replaces_a_lost_shard_with_that_of_another():
    class Sharded(keras.callbacks.Callback):
        def on_epoch_end(self, epoch, logs=None):
            held = [
                placement_of(momentum.value).is_whole
                for momentum in self.model.optimizer.inner_optimizer.momentums
            ]
            assert (
                epoch < 3
                or held == {0: [True, True], 2: [True, False], 3: [False, True]}[this_rank()]
            )

    check_hosts([Sharded()], jit=True, shard_optimizer="hosts")


@pytest.mark.slow
@on_ranks(JOB)
def test_fragments_stream_again():
    sync = LocalSGD(4, outer_optimizer=keras.optimizers.SGD(1.0), fragments=2)
    _, churn = train_with_churn(
        sync, [CheckpointAndResume("saved", every_steps=3)], compression="int8"
    )
    assert_little_is_lost(churn.model)
    assert churn.sizes[-20] == 3, "the worker has not joined within the epoch"
    sent = churn.after[1]  # after two steps; its mean is applied after four
    mean = churn.model.distribute_strategy.extended.group.all_gather_stacked(sent).mean(0)
    np.testing.assert_allclose(churn.before[4], mean + churn.after[3] - sent, atol=1e-3)


def stale_rule(arrived, reconfigured_at):
    """Two survivors train alone in the third epoch; `arrived` says which of them still get the sum
    of its first step.
    """

    def steps(kernel, velocity, batches):
        for late in [0, *map(gradient, batches[:-1])]:  # the last is in flight, and dropped
            velocity = 0.5 * velocity - 0.05 * late
            kernel = kernel + velocity
        return kernel, velocity

    joined = steps(0, 0, [*BATCHES, *BATCHES])
    ends = []
    for index, has_arrived in zip((0, -1), arrived, strict=True):
        own = [
            np.split(rows, 3 if step < reconfigured_at else 2)[index]
            for step, rows in enumerate(BATCHES)
        ]
        ends.append(steps(*joined, [BATCHES[0] if has_arrived else own[0], *own[1:]]))
    return steps((ends[0][0] + ends[1][0]) / 2, ends[0][1], BATCHES)[0]


def check_stale(reconfigured_at=8, **options):
    _, churn = train_with_churn(BoundedStaleness(1), **options)
    possible = [
        stale_rule(arrived, reconfigured_at)
        for arrived in itertools.product([False, True], repeat=2)
    ]
    assert min(np.abs(churn.after[-1] - kernel).max() for kernel in possible) < 1e-5
    for step in range(1, 8):
        np.testing.assert_allclose(churn.applied(step), gradient(BATCHES[step - 1]), atol=1e-5)


@pytest.mark.slow
@on_ranks(JOB)
def test_stale_gradients_are_those_of_all_ranks_again():
    check_stale(
        reconfigured_at=3, jit=True, callbacks=[CheckpointAndResume("saved", every_steps=3)]
    )


@pytest.mark.slow
@on_ranks(JOB)
def test_stale_gradients_under_horovod():
    pytest.importorskip("horovod")
    check_stale(communicator="horovod")


@pytest.mark.slow
@on_ranks(Layout(4, 1, "tensorflow"), timeout_s=70)
def test_a_rank_misses_the_end_of_any_operation():
    """Every seventh fails on one rank after the others have committed it: checks, rounds, repairs
    and parts of checkpoints.
    """
    run = Retrier._run
    numbers = itertools.count(1)

    def run_and_miss(self, operation):
        number = next(numbers)

        def miss():
            setattr(operation, name, plain)
            plain()
            time.sleep(0.05)
            self._members.mesh.mark_broken()
            raise ConnectionError("The last message is missing.")

        if is_training and number % 7 == 0 and number % 4 == this_rank():
            name = "_step" if hasattr(operation, "_step") else "run"
            plain = getattr(operation, name)
            setattr(operation, name, miss)
        return run(self, operation)

    is_training = []
    Retrier._run = run_and_miss
    epochs = keras.callbacks.LambdaCallback(
        on_epoch_begin=lambda epoch, _: is_training.append(1) if epoch < 5 else is_training.clear()
    )
    hosts = LocalSGD(4, scope="hosts", fragments=2)
    best = np.linalg.lstsq(*some_rows(96), rcond=None)[0]
    for sync, options in ((BoundedStaleness(1), {}), (hosts, {"shard_optimizer": "hosts"})):
        strategy = distribute(most=4, per_host=2, sync=sync, elastic=True, **options)
        saving = CheckpointAndResume(type(sync).__name__, every_steps=5)
        model = train(strategy, 6, [epochs, saving], momentum=0.1)
        assert strategy.extended.runner.recovery.counters()["regroup_s"] > 0
        assert_equal_on_all_ranks(
            strategy,
            [*model.get_weights(), *(variable.numpy() for variable in model.optimizer.variables)],
        )
        np.testing.assert_allclose(model.get_weights()[0], best, atol=0.05)


@on_ranks(Layout(3, 1, "tensorflow", lost=(0,)))
def test_a_checkpoint_between_a_loss_and_the_end_of_the_round_resumes():
    strategy = distribute(
        per_host=2, sync=LocalSGD(8, scope="hosts"), elastic=True, shard_optimizer="hosts"
    )
    die = before_batch(0, 2, lambda: this_rank() == 0 and os.kill(os.getpid(), signal.SIGKILL))
    saving = [CheckpointAndResume("whole", every_steps=4), snapshot("whole", "part", after_steps=6)]
    uninterrupted = train(strategy, 2, [die, *saving], momentum=0.5)
    resumed = train(strategy, 2, [CheckpointAndResume("part", every_steps=4)], momentum=0.5)
    assert_equal_on_all_ranks(strategy, resumed.get_weights())
    np.testing.assert_allclose(resumed.get_weights()[0], uninterrupted.get_weights()[0], atol=0.05)
