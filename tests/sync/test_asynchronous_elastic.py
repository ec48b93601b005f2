"""Lost ranks under `Asynchronous`."""

import functools
import os
import pathlib
import signal
import threading

import keras
import numpy as np
import pytest

import tfdist
from tests.support.harness import Layout, on_ranks, run_on_ranks
from tests.support.rank import this_rank
from tests.support.sync.asynchronous import (
    assert_matches_twin,
    fit,
    linear_model,
    momentum_sgd,
    RATE,
    Record,
    STEPS,
)
from tests.support.training import assert_equal_on_all_ranks
from tfdist.callbacks import CheckpointAndResume
from tfdist.cluster.launch import TOO_FEW
from tfdist.sync import Asynchronous

if keras.__version__ < "3":
    pytest.skip("`Asynchronous` needs Keras 3", allow_module_level=True)

pytestmark = pytest.mark.slow
SGD = functools.partial(keras.optimizers.SGD, RATE / 4, momentum=0.5)
KILLED = (1, 2, 4, 5)
EPOCHS = 7


class Kill(keras.callbacks.Callback):
    """Kills this process some time after a batch has begun, wherever it then is."""

    def __init__(self, epoch, batch, delay_s):
        super().__init__()
        self._position = (epoch, batch)
        self._timer = threading.Timer(delay_s, os.kill, (os.getpid(), signal.SIGKILL))

    def get_state(self):
        return {}

    def set_state(self, state):
        pass

    def on_epoch_begin(self, epoch, logs=None):
        self._epoch = epoch
        if epoch > self._position[0] + 1:
            self._timer.join()

    def on_train_batch_begin(self, batch, logs=None):
        if (self._epoch, batch) == self._position:
            self._timer.start()


def lose_workers():
    seed = int(os.environ["TFDIST_TEST_SEED"])
    sync = Asynchronous(max_staleness=2 if seed % 2 else None)
    strategy = tfdist.HierarchicalStrategy(sync=sync)
    model = linear_model(strategy, SGD)
    record = Record()
    callbacks = [record]
    if this_rank() in KILLED:
        rng = np.random.default_rng([seed, this_rank()])
        moment = rng.integers(EPOCHS - 2), rng.integers(1, STEPS), rng.uniform(0, 0.02)
        callbacks.append(Kill(*moment))
    history = fit(model, callbacks, EPOCHS)

    assert strategy.size == 2
    assert_equal_on_all_ranks(strategy, [*model.get_weights(), history["loss"]])
    if strategy.is_chief:
        assert_matches_twin(model, history, record, momentum_sgd(lambda update: RATE / 4))


@pytest.mark.timeout(660)
@pytest.mark.parametrize("seed", range(5))
def test_each_batch_counts_once_when_workers_are_killed_at_random_moments(seed):
    layout = Layout(6, 1, "tensorflow", lost=KILLED)
    run_on_ranks(lose_workers, layout, 600, {"TFDIST_TEST_SEED": str(seed)})


@on_ranks(Layout(2, 1, "tensorflow", lost=(0,)))
def test_the_job_ends_without_rank_0_and_resumes_from_its_checkpoint():
    strategy = tfdist.HierarchicalStrategy(sync=Asynchronous())
    folder = strategy.broadcast_object(str(pathlib.Path("saved").resolve()))
    model = linear_model(strategy, SGD)

    def kill(batch, logs):
        if this_rank() == 0 and int(model.optimizer.iterations.numpy()) == STEPS + 3:
            os.kill(os.getpid(), signal.SIGKILL)

    callbacks = [keras.callbacks.LambdaCallback(on_train_batch_end=kill)]
    with pytest.raises(SystemExit) as caught:
        fit(model, [CheckpointAndResume(folder, background=False), *callbacks], epochs=3)
    assert caught.value.code == TOO_FEW

    alone = linear_model(tfdist.HierarchicalStrategy(communicator="local", elastic=False), SGD)
    assert (
        len(fit(alone, [CheckpointAndResume(folder, restore_history=False)], epochs=3)["loss"]) == 2
    )
    assert int(alone.optimizer.iterations.numpy()) == 3 * STEPS
