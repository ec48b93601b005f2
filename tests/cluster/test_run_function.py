import re
import threading

import pytest

import tfdist
from tests.support.errors import refused
from tfdist.errors import ArgumentTypeError, InvalidArgumentError, LaunchError, UsageError


def train(samples):
    import keras
    import numpy as np

    import tfdist

    strategy = tfdist.distribute()
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    model.fit(np.ones((samples, 2)), np.ones((samples, 1)), batch_size=4, verbose=2)
    return strategy.rank, strategy.size, model.get_weights()[0].tolist()


@pytest.mark.slow
def test_results_are_returned_by_rank_and_the_output_of_rank_0_is_shown(capfd):
    (first, second) = tfdist.run(train, 8, np=2)
    assert (first[:2], second[:2]) == ((0, 2), (1, 2))
    assert first[2] == second[2]
    assert len(re.findall("loss: ", capfd.readouterr().out)) == 1


@pytest.mark.slow
def test_a_function_that_fails(capsys):
    with refused(LaunchError, np=1, exit_code=...):
        tfdist.run(lambda: 1 / 0, np=1)
    assert "ZeroDivisionError" in capsys.readouterr().out


def test_unpicklable_objects_are_named(capsys):
    lock = threading.Lock()
    with refused(ArgumentTypeError, unpicklable="lock (lock)"):
        tfdist.run(lambda: lock.locked())
    with refused(ArgumentTypeError, unpicklable="argument 1 (lock)"):
        tfdist.run(print, 1, lock)
    with refused(LaunchError, np=1):
        tfdist.run(threading.Lock, np=1)
    assert "result='lock'" in capsys.readouterr().out


def test_it_is_called_by_one_process(monkeypatch):
    with refused(InvalidArgumentError, np=0):
        tfdist.run(print, np=0)
    monkeypatch.setenv("HOROVOD_RANK", "0")
    monkeypatch.setenv("HOROVOD_SIZE", "2")
    with refused(UsageError, launch="horovodrun (HOROVOD_RANK=0, HOROVOD_SIZE=2)"):
        tfdist.run(print)
