import base64
import gc
import logging
import math
import os
import pathlib
import re
import socket
import time
import urllib.request

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tests.support.training import mlp, some_data
from tfdist import HierarchicalStrategy
from tfdist.callbacks import BatchSizeRamp, CheckpointAndResume, LearningRateWarmup, TrainingReport
from tfdist.callbacks._parts.report.accounting import Part, StepTimes
from tfdist.callbacks._parts.report.headline import input_advice
from tfdist.callbacks._parts.report.history import History
from tfdist.callbacks._parts.report.plots import draw, panels_of
from tfdist.callbacks._parts.report.prometheus import Endpoint
from tfdist.comm.backends.tcp.ports import free_ports
from tfdist.errors import InvalidArgumentError
from tfdist.mixed_precision import LossScaleOptimizer
from tfdist.optimizers import GradientAccumulation


def fit(folder, strategy=None, *, optimizer=None, callbacks=(), **kwargs):
    with (strategy or HierarchicalStrategy()).scope():
        model = mlp()
        model.compile(optimizer or keras.optimizers.SGD(0.1), "mse", metrics=["mae"])
    report = TrainingReport(folder)
    x, y = some_data(samples=48)
    settings = {"batch_size": 12, "epochs": 3, "verbose": 0, "validation_data": (x, y), **kwargs}
    return report, model, model.fit(x, y, callbacks=[*callbacks, report], **settings).history


def scalars(folder):
    """The numbers in a folder's event files, by name."""
    series = {}
    for path in sorted(pathlib.Path(folder).glob("events.*")):
        for record in tf.data.TFRecordDataset(str(path)):
            for value in tf.compat.v1.Event.FromString(record.numpy()).summary.value:
                assert value.metadata.plugin_data.plugin_name in ("scalars", "")
                series.setdefault(value.tag, []).append(float(tf.make_ndarray(value.tensor)))
    return series


def parts_of(row):
    return sum(row[name] for name in StepTimes._fields[1:])


def slow_batches(seconds):
    """Batches, each of which takes so long to make: more than are read ahead before the first
    step.
    """

    def sleep(x):
        time.sleep(seconds)
        return x

    def make(x, y):
        # Only rank 0 would read a dataset with a stateful function.
        slept = tf.numpy_function(sleep, [x], tf.float32, stateful=False)
        return tf.ensure_shape(slept, x.shape), y

    return (
        tf.data.Dataset.from_tensor_slices(some_data(samples=192))
        .batch(12, drop_remainder=True)
        .map(make)
    )


@pytest.mark.slow
def test_all_outputs_agree(tmp_path):
    optimizer = GradientAccumulation(keras.optimizers.SGD(0.1), 2)
    report, _, history = fit(
        tmp_path / "run", optimizer=optimizer, callbacks=[LearningRateWarmup(2)]
    )
    series = scalars(tmp_path / "run")
    for name, values in history.items():
        np.testing.assert_allclose(series[name], values, rtol=1e-6)
    assert series["updates"] == [2, 4, 6]
    assert series["batch_size"] == [24, 24, 24]
    assert "val_mae" in series
    np.testing.assert_allclose(
        np.sum([series[name] for name in StepTimes._fields[1:]], axis=0),
        series["step_s"],
        rtol=1e-5,
    )
    assert min(series["step_s"]) > 0
    page = (tmp_path / "run" / "report.html").read_text()
    image = base64.b64decode(re.search(r"base64,([^\"]+)", page)[1])
    assert image == (tmp_path / "run" / "report.png").read_bytes()
    assert image.startswith(b"\x89PNG")
    assert page.count("<tr>") == 4
    assert f"<td>{history['loss'][2]:.6g}</td>" in page
    # A resumed run has all epochs.
    again = TrainingReport(tmp_path)
    again.set_state(report.get_state())
    assert [row["epoch"] for row in again.get_state()["rows"]] == [0, 1, 2]


@pytest.mark.slow
def test_a_schedule_and_other_strategies(tmp_path):
    optimizer = keras.optimizers.SGD(keras.optimizers.schedules.ExponentialDecay(0.1, 4, 0.5))
    fit(
        tmp_path,
        tf.distribute.MirroredStrategy(["CPU:0"]),
        optimizer=optimizer,
        validation_data=None,
    )
    assert scalars(tmp_path)["handed_bytes"] == [0, 0, 0]
    assert min(scalars(tmp_path)["compute_s"]) > 0
    assert "input_s" not in scalars(tmp_path)
    np.testing.assert_allclose(
        scalars(tmp_path)["learning_rate"],
        [0.1 * 0.5 ** (step / 4) for step in (4, 8, 12)],
        rtol=1e-6,
    )


class SlowStart(keras.callbacks.Callback):
    steps = 0

    def on_train_batch_end(self, batch, logs=None):
        time.sleep(0.5 if self.steps == 0 else 0.0)
        self.steps += 1


@pytest.mark.slow
def test_the_first_step_is_not_counted(tmp_path):
    fit(tmp_path, callbacks=[SlowStart()], validation_data=None)
    assert max(scalars(tmp_path)["step_s"]) < 0.15


class Asking(keras.callbacks.Callback):
    """Reads what Prometheus would, after the first epoch."""

    def on_epoch_begin(self, epoch, logs=None):
        if epoch:
            self.found = (
                urllib.request.urlopen(f"http://127.0.0.1:{self.port}/metrics").read().decode()
            )


def test_prometheus_is_served_while_training(tmp_path):
    (port,) = free_ports(1)
    asking = Asking()
    asking.port = port
    model = mlp()
    optimizer = LossScaleOptimizer(keras.optimizers.SGD(0.1), initial_scale=8)
    model.compile(optimizer, "mse")
    model.fit(
        *some_data(samples=48),
        batch_size=12,
        epochs=2,
        verbose=0,
        callbacks=[asking, TrainingReport(tmp_path, port)],
    )
    metrics = dict(re.findall(r"^tfdist_(\w+) (\S+)$", asking.found, re.MULTILINE))
    assert float(metrics["loss_scale"]) == 8
    assert float(metrics["rows_per_second"]) == pytest.approx(12 / float(metrics["step_seconds"]))
    with pytest.raises(OSError):
        urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics")


@pytest.mark.parametrize(
    ("arguments", "address"), [({}, "127.0.0.1"), ({"host": "127.0.0.2"}, "127.0.0.2")]
)
def test_prometheus_listens_on_loopback_or_the_named_address(tmp_path, arguments, address):
    (port,) = free_ports(1)
    reached = []

    def connect(logs):
        for each in ("127.0.0.1", "127.0.0.2", "127.0.0.3"):
            with socket.socket() as client:
                if not client.connect_ex((each, port)):
                    reached.append(each)

    model = mlp()
    model.compile("sgd", "mse")
    report = TrainingReport(tmp_path, port, **arguments)
    connecting = keras.callbacks.LambdaCallback(on_train_begin=connect)
    model.fit(*some_data(samples=12), epochs=0, verbose=0, callbacks=[report, connecting])
    assert reached == [address]


def test_a_host_that_is_no_address_of_this_machine_is_refused(tmp_path):
    for host in (None, ""):
        with refused(InvalidArgumentError, host=host):
            TrainingReport(tmp_path, 9464, host=host)
    with refused(InvalidArgumentError, host="192.0.2.1"):
        Endpoint("192.0.2.1", *free_ports(1))


def served_series(writes):
    (port,) = free_ports(1)
    endpoint = Endpoint("127.0.0.1", port)
    try:
        for name, rank, value in writes:
            endpoint.write({name: value}, rank)
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as response:
            lines = response.read().decode().splitlines()
    finally:
        endpoint.close()
    pairs = [line.rpartition(" ") for line in lines if not line.startswith("#")]
    return {series: float(value) for series, _, value in pairs}


def test_different_metrics_are_different_series_in_any_order():
    expected = {
        "tfdist_top_1": ("top_1", "", 1),
        'tfdist_top_1{name="top-1"}': ("top-1", "", 2),
        'tfdist___{name="精度"}': ("精度", "", 3),
        'tfdist___{name="损失"}': ("损失", "", 4),
        "tfdist_step_seconds": ("step_s", "", 5),
        'tfdist_step_seconds{name="step_seconds"}': ("step_seconds", "", 6),
        'tfdist_rank_step_seconds{rank="1"}': ("step_s", "1", 7),
        "tfdist_rank_step_seconds": ("rank_step_s", "", 8),
        'tfdist_a__{name="a\\"\\n"}': ('a"\n', "", 9),
    }
    for series in (list(expected), list(expected)[::-1], list(expected)[1::2]):
        assert served_series(expected[each] for each in series) == {
            each: expected[each][2] for each in series
        }


def test_panels():
    assert panels_of(["a", "val_a", "wire_s", "b"]) == [
        ("a", ["a", "val_a"]),
        ("step time (s)", ["wire_s"]),
        ("b", ["b"]),
    ]


def test_without_matplotlib(tmp_path, monkeypatch):
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    with pytest.raises(ImportError, match=r"pip install 'tfdist\[report\]'"):
        TrainingReport(tmp_path)


class SlowRank(keras.callbacks.Callback):
    def on_train_batch_begin(self, batch, logs=None):
        time.sleep(0.15)


class LateAfterEpoch(keras.callbacks.Callback):
    """Has the others wait for rank 0 outside of any step, as when it writes a checkpoint."""

    def on_epoch_end(self, epoch, logs=None):
        strategy = self.model.distribute_strategy
        time.sleep(0.2 if strategy.is_chief and epoch else 0)
        strategy.extended.group.barrier(lambda: "end an epoch")


@pytest.mark.slow(except_for=["mpi-2x2"])
@pytest.mark.essential(only=["mpi-2x2"])
@on_ranks(Layout(2, 2, "mpi"), Layout(2, 1, "horovod"))
def test_parts_of_a_step():
    strategy = HierarchicalStrategy()
    folder = pathlib.Path(os.getcwd()) / f"rank{strategy.rank}"
    slow = [SlowRank()] if strategy.rank == 1 else []
    report, model, _ = fit(
        folder, strategy, callbacks=[*slow, LateAfterEpoch()], epochs=2, validation_data=None
    )
    assert (folder / "report.html").exists() == strategy.is_chief
    last = report.get_state()["rows"][-1]
    assert parts_of(last) == pytest.approx(last["step_s"])
    assert last["wire_s"] > 0
    if strategy.is_chief:
        assert "cost is waiting for rank 1" in (folder / "report.html").read_text()
    # Rank 1 sleeps before its steps; rank 0 waits in its own.
    assert last["wait_s"] > 0.06 if strategy.is_chief else last["wait_s"] < last["step_s"]
    gradients = 4 * sum(int(np.prod(v.shape)) for v in model.trainable_variables)
    assert gradients <= last["handed_bytes"] <= gradients + 200  # and the metrics
    assert strategy.extended.group._executor.clock is None
    if strategy.is_chief:  # TensorBoard shows the ranks beside each other
        step_times = [scalars(folder / f"rank-{rank}")["step_s"][-1] for rank in range(2)]
        assert step_times[0] == pytest.approx(last["step_s"])
        assert step_times[1] > 0


class SlowStep(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs=None):
        time.sleep(0.06)


def fit_batches(strategy, data, callbacks, **kwargs):
    with strategy.scope():
        model = mlp()
        model.compile("sgd", "mse")
    model.fit(data, epochs=2, shuffle=False, verbose=0, callbacks=callbacks, **kwargs)


@pytest.mark.slow
@on_ranks(Layout(1, 1), Layout(1, 2))
def test_slow_input_is_reported():
    lines = []
    report = TrainingReport("slow")
    log = logging.getLogger("tfdist.callbacks.training_report")
    log.setLevel(logging.INFO)
    handler = logging.Handler()
    handler.emit = lambda record: (
        "waits" in record.getMessage() and lines.append(record.getMessage())
    )
    log.addHandler(handler)
    fit_batches(HierarchicalStrategy(), slow_batches(0.05), [report])
    last = report.get_state()["rows"][-1]
    assert 0.02 < last["input_s"] < 0.07
    assert parts_of(last) == pytest.approx(last["step_s"])
    assert "input_rank" not in last
    assert len(lines) == 1
    assert re.match(r"Training waits for its input: \d\d% of a step in epoch 1\.", lines[0])
    assert "cost is input" in pathlib.Path("slow", "report.html").read_text()
    # Batches to validate on are no part of a step.
    # A full collection after tracing takes 0.1 s, which would count as input if it began in a read.
    gc.disable()
    report = TrainingReport("fast")
    # A call of Python takes 2 ms.
    fast = tf.data.Dataset.from_tensor_slices(some_data(samples=192)).batch(12, drop_remainder=True)
    fit_batches(
        HierarchicalStrategy(), fast, [SlowStep(), report], validation_data=slow_batches(0.05)
    )
    assert report.get_state()["rows"][-1]["input_s"] < 0.003
    assert len(lines) == 1
    assert "cost is input" not in pathlib.Path("fast", "report.html").read_text()


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_the_rank_with_slow_input_is_named():
    strategy = HierarchicalStrategy()
    # Longer than a step over Horovod on busy CPUs, which the next batch is made behind.
    data = slow_batches(0.15 * strategy.rank)
    report = TrainingReport(f"all-{strategy.rank}")
    fit_batches(strategy, data, [report])
    last = report.get_state()["rows"][-1]
    assert last["input_rank"] == 1
    assert 0.05 < last["input_s"] < 0.17
    assert parts_of(last) == pytest.approx(last["step_s"])
    assert ", longest on rank 1." in input_advice(last)
    # On one rank alone it has nobody to ask, and does not wait for an answer.
    report = TrainingReport("one")
    fit_batches(strategy, data, [report] if strategy.is_chief else [])
    if strategy.is_chief:
        last = report.get_state()["rows"][-1]
        assert last["input_s"] < 0.01
        assert "input_rank" not in last


def test_an_epoch_of_one_step_says_nothing():
    assert not input_advice({"epoch": 0, "step_s": math.nan, "input_s": math.nan})


def test_asynchronous_ranks_are_not_advised_to_shard_their_input():
    row = {"epoch": 0, "step_s": 0.1, "input_s": 0.05}
    assert "explain_input" in input_advice(row)
    assert "every rank reads every batch" in input_advice(row | {"batch_share_0": 0.5})


def test_fetch_overhead_is_not_reported():
    assert not input_advice({"epoch": 0, "step_s": 0.003, "input_s": 0.001})
    assert input_advice({"epoch": 0, "step_s": 0.03, "input_s": 0.01})


@pytest.mark.slow
def test_names_are_drawn_as_text(tmp_path):
    draw(tmp_path / "report.png", "$^$", [{"epoch": 1, "loss $^$": 1.0, "val_loss $^$": 2.0}])
    assert (tmp_path / "report.png").stat().st_size


class SlowSave(keras.callbacks.ModelCheckpoint):
    def on_epoch_end(self, epoch, logs=None):
        time.sleep(0.2)


@pytest.mark.every_stack
def test_the_parts_add_up_to_the_wall_time_of_fit(tmp_path):
    with HierarchicalStrategy().scope():
        model = mlp()
        model.compile("sgd", "mse")
    x, y = some_data(samples=40)
    report = TrainingReport(tmp_path)
    # The report need not be last to time the others.
    callbacks = [BatchSizeRamp({1: 2}), report, SlowStep(), SlowSave(str(tmp_path / "m.keras"))]
    start_s = time.perf_counter()
    model.fit(x, y, 8, epochs=2, verbose=0, validation_data=(x, y), callbacks=callbacks)
    wall_s = time.perf_counter() - start_s

    history = History.from_state(report.get_state())
    total = history.total()
    assert 0.8 * wall_s < sum(total.values()) <= wall_s
    assert total[Part("callback", "SlowStep")] >= 8 * 0.06
    assert total[Part("saving", "SlowSave")] >= 2 * 0.2
    assert {"startup", "computation", "validation", "report"} <= {part.kind for part in total}
    # The second epoch has batches of 16, 16 and 8.
    assert [epoch.samples for epoch in history.epochs] == [40, 40]
    assert [row["rows_per_s"] * row["step_s"] for row in history.rows] == pytest.approx([8, 40 / 3])
    assert history.rows[1]["step_s"] == pytest.approx(parts_of(history.rows[1]))


@pytest.mark.slow
def test_a_resumed_run_keeps_its_times_and_is_marked(tmp_path):
    runs = []
    for epochs in (1, 2):
        saver = CheckpointAndResume(tmp_path / "saved")
        report, _, _ = fit(tmp_path, callbacks=[saver], epochs=epochs, validation_data=None)
        runs.append(History.from_state(report.get_state()))
    assert runs[1].epochs[0] == runs[0].epochs[0]
    assert [epoch.events for epoch in runs[1].epochs] == [(), ("training resumed",)]
    page = (tmp_path / "report.html").read_text()
    assert "<li>Epoch 2: training resumed</li>" in page
    assert "Saving with CheckpointAndResume" in page
    assert "LambdaCallback" not in page


@pytest.mark.every_stack
def test_tracing_counts_as_start_up_whenever_it_happens(tmp_path):
    class SlowToTrace(keras.layers.Layer):
        def call(self, x):
            time.sleep(0.5)
            return x

        def compute_output_shape(self, shape):
            return shape

    model = keras.Sequential([keras.Input((1,)), SlowToTrace(), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    x = np.ones((10, 1), "float32")
    report = TrainingReport(tmp_path)
    model.fit(x, x, 4, epochs=2, validation_data=(x, x), verbose=0, callbacks=[report])
    first = {kind: spent_s for kind, _, spent_s in report.get_state()["epochs"][0]["seconds"]}
    assert first["startup"] > 1
    assert first.get("computation", 0) < 0.5
    assert first["validation"] < 0.5


@pytest.mark.slow
def test_a_fit_that_starts_over_replaces_the_report(tmp_path):
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    report = TrainingReport(tmp_path)
    for first, end, expected in ((0, 2, [0, 1]), (2, 3, [0, 1, 2]), (0, 1, [0])):
        x = np.ones((8, 1), "float32")
        model.fit(x, x, 4, epochs=end, initial_epoch=first, verbose=0, callbacks=[report])
        epochs = report.get_state()["epochs"]
        assert [epoch["epoch"] for epoch in epochs] == expected
        assert bool(epochs[-1]["events"]) == bool(first)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_the_short_batches_of_all_ranks_are_counted():
    strategy = HierarchicalStrategy()
    x = np.full(((49, 64)[strategy.rank], 1), strategy.rank, "float32")
    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = tf.data.experimental.AutoShardPolicy.OFF
    data = tf.data.Dataset.from_tensor_slices((x, x)).batch(16).with_options(options)
    with strategy.scope():
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    report = TrainingReport("uneven")
    model.fit(data, epochs=2, shuffle=False, verbose=0, callbacks=[report])
    assert [epoch["samples"] for epoch in report.get_state()["epochs"]] == [113, 113]


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_each_rank_writes_a_trace():
    strategy = HierarchicalStrategy()
    with strategy.scope():
        model = mlp()
        model.compile("sgd", "mse")
    report = TrainingReport("traced", profile_batch=(2, 3))
    model.fit(*some_data(samples=24), 12, epochs=2, verbose=0, callbacks=[report])
    (trace,) = pathlib.Path(f"traced/rank-{strategy.rank}").rglob("*.xplane.pb")
    assert trace.stat().st_size


@pytest.mark.parametrize("value", [-1, (3, 2), (0, 2), (1, 2, 3), 1.5, "2", True, None])
def test_profile_batch_must_name_steps(tmp_path, value):
    with refused(InvalidArgumentError, profile_batch=value):
        TrainingReport(tmp_path, profile_batch=value)
