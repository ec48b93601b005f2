"""An elastic job on GPUs takes Horovod if all ranks have it with NCCL.

The votes are mocked, and Gloo stands for NCCL.
"""

import os
import sys
import types
from unittest import mock

import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.elastic.fit import Death, Slow, train_long
from tests.support.harness import Layout, on_ranks
from tests.support.references import plain_reference
from tfdist.cluster.launch import COLLECTIVES, DROP_SLOW, JOINING, read_launch
from tfdist.strategy import elastic_backend
from tfdist.strategy.elastic_backend import can_use_horovod


def train_with(vote, backend, death_step=999):
    expected = plain_reference("long elastic fit", train_long)
    with mock.patch.object(elastic_backend, "can_use_horovod", return_value=vote):
        strategy = tfdist.distribute()
    assert f"backend {backend}" in strategy.gradient_path
    actual = train_long([Slow(), Death(death_step, "callback")])
    assert strategy.size == 3
    for mine, theirs in zip(actual, expected, strict=True):
        np.testing.assert_allclose(mine, theirs, atol=1e-5)


@pytest.mark.slow
@on_ranks(Layout(3, 1, "tensorflow", lost=(0,), most=3))
def test_all_ranks_and_a_replacement_take_horovod():
    pytest.importorskip("horovod")
    os.environ[COLLECTIVES] = "device"
    train_with(True, "horovod", 30 if read_launch(os.environ).rank == 0 else 999)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow", most=3))
def test_one_rank_without_it_keeps_all_on_tcp_and_so_a_worker_that_joins():
    train_with(bool(os.environ.get(JOINING)) or read_launch(os.environ).rank == 0, "tcp")


@pytest.mark.slow
@on_ranks(Layout(2, 1, "tensorflow", most=2))
def test_a_named_backend_stays():
    with mock.patch.object(elastic_backend, "can_use_horovod", return_value=True):
        assert "backend tcp" in tfdist.HierarchicalStrategy(communicator="tcp").gradient_path


def test_the_vote(monkeypatch):
    def vote(
        gpus=("GPU:0",),
        logical=None,
        nccl=1,
        gloo=1,
        devices=None,
        algorithm="auto",
        collectives="",
    ):
        monkeypatch.setattr(tf.config, "get_visible_devices", lambda kind: gpus)
        monkeypatch.setattr(tf.config, "get_logical_device_configuration", lambda gpu: logical)
        monkeypatch.setitem(
            sys.modules,
            "horovod.tensorflow",
            None
            if nccl is None
            else types.SimpleNamespace(nccl_built=lambda: nccl, gloo_built=lambda: gloo),
        )
        monkeypatch.setenv(COLLECTIVES, collectives)
        return can_use_horovod(devices, algorithm)

    assert vote()
    assert not any(
        [vote(gpus=()), vote(logical=[1, 2]), vote(nccl=0), vote(gloo=0), vote(nccl=None)]
    )
    assert not any([vote(devices=["CPU:0"]), vote(algorithm="ring"), vote(collectives="host")])
    monkeypatch.setenv(DROP_SLOW, "5")
    assert not vote()
