"""The device backend on CPUs, where TensorFlow's collectives are its own ring."""

import os
import socket
import subprocess
import time
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.cli.run import TFDIST
from tests.support.comm.backends.device import device_strategy
from tests.support.errors import refused
from tests.support.harness import launch_environ, Layout, on_ranks, RanksFailed, run_on_ranks
from tests.support.servers import accepted_connections
from tests.support.training import (
    assert_equal_on_all_ranks,
    assert_same_training,
    dense,
    some_data,
    train,
)
from tfdist._compat.variables import all_variables, copies
from tfdist.cluster.launch import COLLECTIVE_PORT, collective_ports, COLLECTIVES
from tfdist.comm.backends.device import watchdog
from tfdist.comm.backends.device.backend import DeviceBackend, padded_length
from tfdist.comm.backends.device.watchdog import start_watchdog, TIMEOUT
from tfdist.comm.backends.tcp.ports import free_ports
from tfdist.comm.reducers.low_rank import householder_basis
from tfdist.errors import InvalidArgumentError, RankMismatchError


@on_ranks(Layout(3, 1, "mpi"))
def test_each_collective():
    strategy = device_strategy()
    group = strategy.extended.group
    rank = strategy.rank
    backend = group._executor._backend
    assert isinstance(backend, DeviceBackend)
    for dtype in (tf.float32, tf.bfloat16, tf.uint8, tf.int32):
        rows = [np.arange(3 * count).reshape(count, 3) + count for count in (0, 17, 2)]
        traced = tf.function(group.all_gather, [tf.TensorSpec([None, 3], dtype)], autograph=False)
        for gather in (group.all_gather, traced):
            np.testing.assert_array_equal(
                tf.cast(gather(tf.cast(rows[rank], dtype)), tf.int32), np.concatenate(rows)
            )
    assert group.all_gather(tf.zeros([rank, 0])).shape == (3, 0)
    # One rank knows the length when it traces, and the others do not.
    spec = tf.TensorSpec([None if rank else 4])
    total = tf.function(lambda value: group.all_reduce([[value]])[0], [spec], autograph=False)(
        tf.fill([4], rank + 1.0)
    )
    assert total.numpy().tolist() == [6] * 4

    # TensorFlow's order of the members differs from the group's, as it does from 11 processes on.
    pair = backend.group([(2, 0), (1,)])
    values = tf.range(4.0) + rank
    if rank != 1:
        assert pair.reduce_scatter(values, "a").numpy().tolist() == [[2, 4], [6, 8]][pair.rank]
        assert pair.all_gather(values[:1], "b").numpy().tolist() == [2, 0]
        received = pair.all_to_all(
            tf.cast(tf.fill([2, 4], rank) + tf.constant([[0], [10]]), tf.uint8), "c"
        )
        assert received.numpy()[:, 0].tolist() == [[2, 0], [12, 10]][pair.rank]
    rotated = backend.group([(1, 2, 0)])
    assert rotated.all_gather(values[:1], "d").numpy().tolist() == [1, 2, 0]
    assert rotated.reduce_scatter(tf.range(3.0), "e").numpy().tolist() == [3 * rotated.rank]
    received = backend.group([(0, 1, 2)]).all_to_all(
        tf.cast(10 * tf.range(3)[:, None] + rank, tf.uint8), "f"
    )
    assert received.numpy().ravel().tolist() == [10 * rank + sender for sender in range(3)]

    if rank == 1:  # a strategy of one rank alone leaves the keys of the next one equal
        tfdist.HierarchicalStrategy(communicator="local")
    assert float(device_strategy().extended.group.all_reduce([[tf.ones([])]])[0]) == 3


def normalized():
    return keras.Sequential(
        [
            keras.Input((6,)),
            dense(8, 1),
            keras.layers.BatchNormalization(synchronized=True),
            dense(1, 2),
        ]
    )


@pytest.mark.slow
@on_ranks(Layout(2, 2, "tensorflow"))
def test_statistics_metrics_eager_steps_and_local_steps():
    strategy = device_strategy()
    data = some_data(samples=18)
    fit = {"batch_size": 8}
    for is_eager in (False, True):
        options = {
            "optimizer": keras.optimizers.SGD,
            "loss": lambda: "mse",
            "metrics": lambda: ["mae"],
        }
        results = train(
            strategy,
            normalized,
            data,
            fit=fit,
            run_eagerly=lambda is_eager=is_eager: is_eager,
            **options,
        )
        assert_same_training(results)
        assert_equal_on_all_ranks(strategy, results[0][0].get_weights())
    assert results[0][0].predict(data[0], batch_size=8, verbose=0).shape == (18, 1)
    for sync in (tfdist.sync.LocalSGD(2), tfdist.sync.BoundedStaleness(1)):
        weights = []
        for collectives in ("device", "host"):
            with (
                mock.patch.dict(os.environ, {COLLECTIVES: collectives}),
                tfdist.HierarchicalStrategy(sync=sync).scope(),
            ):
                model = keras.Sequential([keras.Input((6,)), dense(1, 2)])
                model.compile("sgd", "mse")
            model.fit(*some_data(samples=32), batch_size=8, shuffle=False, verbose=0)
            weights.append(model.get_weights()[0])
        np.testing.assert_allclose(*weights, atol=1e-6)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_after_a_first_tensor_gradients_pass_the_host_and_the_log_says_so():
    if os.environ["OMPI_COMM_WORLD_RANK"] == "1":
        tf.zeros([2])
    strategy = device_strategy()
    assert "host memory, since TensorFlow was already initialized" in strategy.gradient_path
    assert float(strategy.reduce("SUM", strategy.run(lambda: tf.ones([])), None)) == 2


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_ranks_with_different_paths_are_refused():
    os.environ[COLLECTIVES] = ("host", "device")[int(os.environ["OMPI_COMM_WORLD_RANK"])]
    with pytest.raises(RankMismatchError, match=COLLECTIVES):
        tfdist.HierarchicalStrategy()


@pytest.mark.slow
@on_ranks(Layout(2, 2, "mpi"), Layout(2, 2, "tensorflow"))
def test_the_chief_goes_on_after_the_others_have_ended():
    if device_strategy().is_chief:
        time.sleep(7)  # longer than the monitor waits after losing a rank
        alone = tfdist.HierarchicalStrategy(communicator="local")
        assert (
            float(
                tf.function(
                    lambda: alone.extended.group.all_reduce([[tf.ones([])] * 2])[0], autograph=False
                )()
            )
            == 2
        )


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_collective_times_out():
    os.environ[TIMEOUT] = "3"
    strategy = device_strategy()
    if strategy.rank == 0:
        with pytest.raises(tf.errors.DeadlineExceededError):
            strategy.extended.group._executor._backend.all_reduce([tf.ones([2])], "alone")
    else:
        time.sleep(4)
    strategy.extended.group.barrier(lambda: "end together")


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_traced_collective_times_out_but_not_for_a_busy_rank_or_a_failed_step():
    watchdog._POLL_S = 0.05
    group = device_strategy().extended.group
    shared = start_watchdog()
    assert shared.timeout_s == 600
    step = tf.function(lambda: group.all_reduce([[tf.ones([])]])[0], autograph=False)
    step()
    shared.timeout_s = 2
    time.sleep(3 * group.rank)
    assert float(step()) == 2
    with pytest.raises(ZeroDivisionError):
        shared.watch("failed", [], lambda: 1 / 0)
    time.sleep(3)
    assert float(step()) == 2
    if group.rank == 0:
        with pytest.raises(tf.errors.DeadlineExceededError, match=TIMEOUT):
            tf.function(
                lambda: group._executor._backend.all_reduce([tf.ones([2])], "alone"),
                autograph=False,
            )()
    group.barrier(lambda: "end together")


def hang_in_horovod():
    watchdog._EXIT_AFTER_S = 1
    group = device_strategy().extended.group
    if group.rank == 0:
        tf.function(lambda x: group._executor._backend.all_reduce([x], "alone"), autograph=False)(
            tf.ones([2])
        )
    time.sleep(100)


@pytest.mark.slow
@pytest.mark.horovod
def test_a_collective_that_cannot_be_aborted_ends_the_job():
    with pytest.raises(RanksFailed, match="Rank 0 exited with code 1") as caught:
        run_on_ranks(hang_in_horovod, Layout(2, 1, "horovod"), 90, {TIMEOUT: "1"})
    assert TIMEOUT in caught.value.output


RANK_1_HANGS = """
import os, threading, time
from tfdist.cluster.launch import read_launch
from tfdist.comm.backends.device import watchdog

if read_launch(os.environ).rank == 1:
    for _ in range(20):  # their stack traces alone are more than a rank's last lines
        threading.Thread(target=time.sleep, args=[100], daemon=True).start()
    watchdog._EXIT_AFTER_S = 1
    watchdog.start_watchdog().watch("alone", [], lambda: time.sleep(100))
"""


@pytest.mark.slow
def test_the_command_shows_the_timeout_of_a_rank_whose_output_it_hides(tmp_path):
    (tmp_path / "script.py").write_text(RANK_1_HANGS)
    result = subprocess.run(
        [*TFDIST, "run", "-np", "2", "script.py"],
        cwd=tmp_path,
        env=launch_environ(tmp_path) | {TIMEOUT: "1"},
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert result.returncode == 1
    assert "The collective alone has not finished within 1 s" in result.stdout + result.stderr


def test_wrong_variables(monkeypatch):
    monkeypatch.setenv(TIMEOUT, "-1")
    with refused(InvalidArgumentError, **{TIMEOUT: "-1"}):
        start_watchdog()
    for port in ("0", "65535", "http"):
        with refused(InvalidArgumentError, port=port):
            collective_ports({COLLECTIVE_PORT: port}, 2)


@on_ranks(Layout(2, 1, "mpi"))
def test_a_given_port_and_a_proxy():
    with socket.create_server(("127.0.0.1", 0)) as proxy:  # it never answers
        os.environ.update(grpc_proxy=f"http://127.0.0.1:{proxy.getsockname()[1]}", no_proxy="")
        (port,) = free_ports(1)
        os.environ[COLLECTIVE_PORT] = str(port)
        with mock.patch(
            "tfdist.strategy.addresses.collective_ports",
            lambda environ, count: [*collective_ports(environ, 1), *free_ports(1)],
        ):
            group = device_strategy().extended.group  # the port after a free one may be taken
        assert float(group.all_reduce([[tf.ones([])]])[0]) == 2
    assert group.rank or port in [entry.laddr.port for entry in accepted_connections()]


@pytest.mark.slow
@on_ranks(Layout(1, 2))
def test_a_compiled_step_skips_an_overflow_as_one_process_does():
    x, y = some_data(samples=40)
    results = []
    x[14] = np.inf  # on the second replica
    for strategy, is_compiled in ((device_strategy(), True), (tf.distribute.get_strategy(), False)):
        with strategy.scope():
            model = keras.Sequential([keras.Input((6,)), dense(1, 2)])
            optimizer = tfdist.mixed_precision.LossScaleOptimizer(
                keras.optimizers.AdamW(0.1), 8.0, 2, max_skipped_steps=3
            )
            model.compile(optimizer, "mse", jit_compile=is_compiled)
        model.fit(x, y, batch_size=8, shuffle=False, verbose=0)
        results.append(
            [[copy.numpy() for copy in copies(variable)] for variable in all_variables(model)]
        )
        with pytest.raises(tf.errors.InvalidArgumentError, match="max_skipped_steps"):
            model.fit(x * np.nan, y, batch_size=8, verbose=0)
    for values, expected in zip(*results, strict=True):
        np.testing.assert_allclose(values, expected * len(values), rtol=1e-4, atol=1e-6)


@pytest.mark.slow(except_for=["1e+25"])
@pytest.mark.parametrize("scale", [1e-25, 1, 1e25])
def test_the_unrolled_qr(scale):
    matrix = np.random.default_rng(0).normal(size=(9, 4))
    np.testing.assert_allclose(
        householder_basis(tf.constant(scale * matrix, tf.float32)),
        np.linalg.qr(matrix)[0],
        atol=1e-5,
    )
    for dependent in (0 * matrix, matrix[:, [0, 0, 1, 1]], matrix[:4]):
        basis = householder_basis(tf.constant(scale * dependent, tf.float32)).numpy()
        np.testing.assert_allclose(basis.T @ basis, np.eye(4), atol=1e-5)
    assert np.isnan(householder_basis(tf.constant([[np.inf], [1.0]]))).any()


@pytest.mark.slow
def test_padding_adds_an_eighth_at_most_and_has_few_lengths():
    rows = [0, 1, 16, 17, *range(1000, 2000, 37), 10**9]
    padded = np.array([int(padded_length(tf.constant(count, tf.int64))) for count in rows])
    assert (padded >= rows).all()
    assert (padded <= np.array(rows) * 1.125 + 16).all()
    assert not (padded % 16).any()
    assert len(set(padded[4:-1])) <= 9
