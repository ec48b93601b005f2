"""Fragments that are all-reduced in turn beside the steps, against a NumPy twin."""

import keras
import numpy as np
import pytest

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.sync.local_sgd import check_run_in_parts, some_rows
from tests.support.training import assert_equal_on_all_ranks
from tfdist.errors import InvalidArgumentError
from tfdist.sync import DiLoCo, LocalSGD


def rule(x, y, weights, ranks, rate, momentum):
    """Two weights, each sent every four steps, two steps after the other; 8 samples a step for each
    rank.
    """
    own = [[*weights] for _ in range(ranks)]
    start = [*weights]
    velocity = [np.zeros_like(weight) for weight in weights]
    sent = None
    last = [0, 0]

    def take():
        if sent is not None:
            index, there = sent
            change = start[index] - np.mean(there, 0)
            velocity[index] = momentum * velocity[index] + change
            start[index] = start[index] - 0.7 * (change + momentum * velocity[index])
            for rank in range(ranks):
                own[rank][index] = start[index] + own[rank][index] - there[rank]

    steps = len(x) // (8 * ranks)
    for step in range(1, steps + 1):
        for rank in range(ranks):
            rows = slice(((step - 1) * ranks + rank) * 8, ((step - 1) * ranks + rank + 1) * 8)
            kernel, bias = own[rank]
            error = 2 * (x[rows] @ kernel + bias - y[rows]) / 8
            own[rank] = [kernel - rate * x[rows].T @ error, bias - rate * error.sum(0)]
        for index in [step // 2 % 2 ^ 1] if step % 2 == 0 else []:
            take()
            sent = (index, [weights[index] for weights in own])
            last[index] = step
    for index in (0, 1):
        take()
        sent = (index, [weights[index] for weights in own]) if last[index] != steps else None
    take()
    return start


@pytest.mark.essential
@on_ranks(Layout(3, 1, "mpi"))
def test_fragments_are_those_of_the_rule():
    strategy = tfdist.HierarchicalStrategy(sync=DiLoCo(every_steps=4, fragments=2))
    x, y = some_rows(11 * 8 * strategy.size)
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((6,)), keras.layers.Dense(1, kernel_initializer="ones")]
        )
        model.compile(keras.optimizers.SGD(0.05), "mse")
    model.fit(x, y, batch_size=8 * strategy.size, shuffle=False, verbose=0)
    expected = rule(x, y, [np.ones((6, 1)), np.zeros(1)], strategy.size, 0.05, 0.9)
    for mine, theirs in zip(model.get_weights(), expected, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-5)
    assert_equal_on_all_ranks(strategy, model.get_weights())


def test_there_are_no_more_fragments_than_steps():
    with refused(InvalidArgumentError, fragments=5):
        LocalSGD(4, fragments=5)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_resuming_with_a_fragment_in_flight():
    check_run_in_parts(DiLoCo(every_steps=4, fragments=2))
