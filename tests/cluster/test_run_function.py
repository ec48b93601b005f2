import re
import threading

import pytest

import tfdist


def train(rows):
    import keras
    import numpy as np

    import tfdist

    strategy = tfdist.distribute()
    keras.utils.set_random_seed(0)
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    model.fit(np.ones((rows, 2)), np.ones((rows, 1)), batch_size=4, verbose=2)
    return strategy.rank, strategy.size, model.get_weights()[0].tolist()


def test_ranks_return_what_they_found_and_the_first_is_shown(capfd):
    (first, second) = tfdist.run(train, 8, np=2)
    assert (first[:2], second[:2]) == ((0, 2), (1, 2))
    assert first[2] == second[2]
    assert len(re.findall("loss: ", capfd.readouterr().out)) == 1


def test_a_function_that_fails(capsys):
    with pytest.raises(RuntimeError, match="A rank has failed.*np=1"):
        tfdist.run(lambda: 1 / 0, np=1)
    assert "ZeroDivisionError" in capsys.readouterr().out


def test_what_cannot_be_sent_is_named(capsys):
    lock = threading.Lock()
    with pytest.raises(TypeError, match=r"cannot be given lock \(lock\).*inside of the function"):
        tfdist.run(lambda: lock.locked())
    with pytest.raises(TypeError, match=r"cannot be given argument 1 \(lock\)"):
        tfdist.run(print, 1, lock)
    with pytest.raises(RuntimeError):
        tfdist.run(threading.Lock, np=1)
    assert "What the function returns cannot be sent back" in capsys.readouterr().out


def test_it_is_called_by_one_process(monkeypatch):
    with pytest.raises(ValueError, match="Received: np=0"):
        tfdist.run(print, np=0)
    monkeypatch.setenv("HOROVOD_RANK", "0")
    monkeypatch.setenv("HOROVOD_SIZE", "2")
    with pytest.raises(RuntimeError, match="called by one process.*HOROVOD_SIZE=2"):
        tfdist.run(print)
