"""The strategy in one process: its arguments, properties and refusals."""

import logging
import subprocess
import sys
import unittest

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import launch_environ, Layout, on_ranks
from tests.support.versions import needs_keras
from tfdist._compat.keras_version import KERAS_3
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.pipeline import PipelineModel


@pytest.mark.parametrize(
    "arguments",
    [
        {"devices": "CPU:0"},
        {"devices": 2},
        {"elastic": "no"},
        {"devices": ["CPU:9"]},
        {"devices": ["CPU:0", "cpu:0"]},
        {"devices": []},
        {"algorithm": "butterfly"},
        {"compression": "zip"},
        {"fusion_bytes": -1},
        {"communicator": "smoke"},
    ],
    ids=str,
)
def test_wrong_arguments(arguments):
    with refused(InvalidArgumentError, **arguments) as caught:
        tfdist.HierarchicalStrategy(**arguments)
    choices = {
        "devices": ["['CPU:0']"],
        "algorithm": ["'engine'", "'hybrid'"],
        "compression": ["'powersgd'", "PowerSGD"],
    }
    assert all(
        choice in str(caught.value) for name in arguments for choice in choices.get(name, ())
    )


def test_repr_has_a_line_for_each_setting():
    lines = repr(tfdist.HierarchicalStrategy(["/CPU:0"], compression="none")).splitlines()
    assert lines[0] == "HierarchicalStrategy("
    assert [line.split("=")[0].strip() for line in lines[1:-1]] == sorted(
        line.split("=")[0].strip() for line in lines[1:-1]
    )
    assert "    devices=['CPU:0']," in lines


def test_properties_of_one_process():
    strategy = tfdist.HierarchicalStrategy()
    assert (strategy.rank, strategy.size, strategy.is_chief, strategy.verbose) == (0, 1, True, 1)
    assert strategy.num_replicas_in_sync == strategy.topology.num_replicas == 1


@pytest.mark.slow
@on_ranks(Layout(1, 3))
def test_refusals_with_three_devices():
    strategy = tfdist.HierarchicalStrategy()
    assert strategy.num_replicas_in_sync == 3
    x = np.ones((12, 2), "float32")
    y = np.ones((12, 1), "float32")
    with strategy.scope():
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    for data in (
        {"x": x, "y": y, "batch_size": 2},
        {"x": tf.data.Dataset.from_tensor_slices((x, y)).batch(2), "shuffle": False},
    ):
        with unittest.TestCase().assertLogs("tfdist.strategy.checks", "WARNING") as logs:
            model.fit(verbose=0, **data)
        assert "only 2 of the 3 replicas" in logs.output[0]
    model.fit(x, y, batch_size=3, verbose=0)
    assert model.predict(x[:1], verbose=0).shape == (1, 1)  # fewer samples than replicas

    with refused(UnsupportedError, element_shapes=...):
        strategy.experimental_distribute_dataset(tf.data.Dataset.range(9))


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 makes metrics in the scope of the model")
@on_ranks(Layout(1, 2), Layout(2, 1, "mpi"))
def test_refuses_a_model_that_is_compiled_outside():
    strategy = tfdist.HierarchicalStrategy()
    x = np.ones((4, 2), "float32")
    y = np.ones((4, 1), "float32")
    with strategy.scope():
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
    for method in (model.fit, model.evaluate):
        with refused(UnsupportedError, compiled_outside_scope=model.name):
            method(x, y)
    model.predict(x, verbose=0)
    with strategy.scope():
        model.compile("sgd", "mse")
    model.fit(x, y, verbose=0)


@pytest.mark.slow
@on_ranks(Layout(1, 1))
def test_refuses_horovods_optimizer():
    hvd = pytest.importorskip("horovod.tensorflow.keras")
    hvd.init()
    strategy = tfdist.HierarchicalStrategy(communicator="local")
    with strategy.scope():
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
        model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.1)), "mse")
    with refused(UnsupportedError, optimizer=type(model.optimizer).__name__):
        model.fit(np.ones((4, 2)), np.ones((4, 1)), verbose=0)


@pytest.mark.filterwarnings("ignore:You are saving your model as an HDF5 file")
@pytest.mark.parametrize("name", ["model.keras", "model.h5"])
def test_saving_is_atomic_and_leaves_nothing_else(name, tmp_path, monkeypatch):
    strategy = tfdist.HierarchicalStrategy()
    with strategy.scope():
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    path = tmp_path / name
    model.save(path)
    before = path.read_bytes()
    keras.models.load_model(path, compile=False)
    assert [file.name for file in tmp_path.iterdir()] == [name]

    monkeypatch.setattr(keras.Sequential, "get_config", lambda self: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        model.save(path)
    assert path.read_bytes() == before
    assert [file.name for file in tmp_path.iterdir()] == [name]


@pytest.mark.skipif(not KERAS_3, reason="Keras 2 writes weights into one file")
@needs_keras("3.10", "max_shard_size")
def test_weights_in_several_files_can_be_read(tmp_path):
    strategy = tfdist.HierarchicalStrategy()
    with strategy.scope():
        model = keras.Sequential(
            [keras.Input((400,)), keras.layers.Dense(400), keras.layers.Dense(400)]
        )
    model.save_weights(tmp_path / "model.weights.json", max_shard_size=0.001)
    assert len(list(tmp_path.iterdir())) == 3
    before = model.get_weights()
    model.set_weights([np.zeros_like(weight) for weight in before])
    model.load_weights(tmp_path / "model.weights.json")
    for ours, theirs in zip(model.get_weights(), before, strict=True):
        np.testing.assert_array_equal(ours, theirs)


def test_a_model_without_our_strategy_is_saved_as_before(tmp_path):
    tfdist.HierarchicalStrategy()
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.save(tmp_path / "model.keras")
    model.save_weights(tmp_path / "model.weights.h5")
    assert len(list(tmp_path.iterdir())) == 2


@pytest.mark.slow
def test_one_import_gives_all_parts(tmp_path):
    program = (
        "import tfdist; tfdist.callbacks.LearningRateWarmup, tfdist.optimizers.LARS, "
        "tfdist.data.rampable, tfdist.mixed_precision"
    )
    subprocess.run(
        [sys.executable, "-c", program], check=True, env=launch_environ(tmp_path), cwd="/"
    )


@pytest.mark.slow
def test_options_without_effect_are_logged(caplog):
    caplog.set_level(logging.INFO, "tfdist")
    tfdist.HierarchicalStrategy()
    layers = [keras.layers.Dense(2), keras.layers.Dense(1)]
    PipelineModel(keras.Sequential([keras.Input((2,)), *layers]), devices=1, balance="parameters")
    assert [record.getMessage().partition(":")[0] for record in caplog.records] == [
        "A pipeline needs two devices"
    ]
    caplog.clear()
    tfdist.HierarchicalStrategy(compression="fp16")
    assert "compression='fp16' does nothing" in caplog.text
