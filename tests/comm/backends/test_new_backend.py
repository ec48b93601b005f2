"""Adding a backend takes one new file and one line of registration."""

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.comm.backends import gather_backend
from tests.support.harness import Layout, on_ranks
from tests.support.training import (
    assert_equal_on_all_ranks,
    assert_same_training,
    mlp,
    some_data,
    train,
)
from tfdist.cluster.backends import BACKENDS, Entry
from tfdist.comm.process_group import group_of


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow"))
def test_a_registered_backend_trains_like_one_process():
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setitem(BACKENDS, "gather", Entry(gather_backend.__name__))
        strategy = tfdist.HierarchicalStrategy(communicator="gather")
    assert strategy.size == 2

    calls = gather_backend.CALLS
    steps = 2 * 48 // 8
    calls.clear()
    fit = {"batch_size": 8, "epochs": 2}
    results = train(
        strategy,
        mlp,
        some_data(48),
        fit=fit,
        optimizer=lambda: keras.optimizers.SGD(0.1),
        loss=lambda: "mse",
    )
    assert_same_training(results)
    model = results[0][0]
    assert_equal_on_all_ranks(strategy, model.get_weights())
    assert calls["all_reduce"] >= steps
    assert calls["reduced_elements"] >= steps * model.count_params()  # every gradient of every step

    gathers = calls["all_gather"]
    assert group_of(strategy).all_gather(
        tf.fill([strategy.rank + 1], strategy.rank)
    ).numpy().tolist() == [0, 1, 1]
    assert calls["all_gather"] > gathers
