"""What Keras writes is written once, and every rank finds it when its own call returns."""

import os
import pathlib
import sys
import time
import warnings
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist._compat.keras_version import KERAS_3
from tfdist.errors import ArgumentTypeError, CheckpointError, UnsupportedError
from tfdist.integration import saving
from tfdist.strategy.run_folder import folder_name

X = np.linspace(-1, 1, 64, dtype="float32").reshape(16, 4)


def trained():
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(4)])
    model.compile("adam", "mse")
    model.fit(X, X, verbose=0)
    return model


def load_weights(path):
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(4)])
    model.compile("adam", "mse")
    model.optimizer.build(model.trainable_variables)
    model.load_weights(path)
    return model


def check_each_writer(strategy):
    model = trained()
    writers = {
        "model.keras": (model.save, keras.models.load_model),
        "model.weights.h5": (model.save_weights, load_weights),
        "export": (model.export, lambda path: tf.saved_model.load(path).serve),
    }
    for name, (save, load) in writers.items():
        for _ in range(2):  # the second time, the files exist
            model.fit(X, X, verbose=0)
            with mock.patch.object(saving, "write_and_move", wraps=saving.write_and_move) as write:
                save(f"out/{name}")
            np.testing.assert_allclose(load(f"out/{name}")(X), model(X), atol=1e-6)
            assert sum(strategy.all_gather_object(write.called)) == 1, name
    assert sorted(os.listdir("out")) == sorted(writers)


@pytest.mark.slow
@pytest.mark.every_stack
@on_ranks(Layout(2, 1, "mpi"))
def test_ranks_of_one_host_write_once():
    check_each_writer(tfdist.distribute())


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_hosts_that_share_a_disk_write_once():
    strategy = tfdist.distribute()
    with mock.patch.object(tfdist.Topology, "num_hosts", 2):
        check_each_writer(strategy)


def untrained():
    return keras.Sequential([keras.Input((4,)), keras.layers.Dense(4)])


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 uploads a finished file")
@on_ranks(Layout(3, 1, "mpi"))
def test_ranks_take_turns_at_a_url():
    """TensorFlow's file system in memory stands for a bucket, and shows what each rank wrote."""
    strategy = tfdist.distribute()
    model = untrained()
    get_config = model.get_config

    def slowly():
        os.mkdir("busy")  # fails while another rank writes
        time.sleep(0.3)
        os.rmdir("busy")
        return get_config()

    def writers(name):
        found = strategy.all_gather_object(tf.io.gfile.exists(f"ram://{name}"))
        return np.flatnonzero(found).tolist()

    with mock.patch.object(saving, "_PRIVATE_SCHEMES", ()):
        with mock.patch.object(type(model), "get_config", side_effect=slowly):
            model.save("ram://all.keras")
            assert strategy.is_chief or not os.path.exists("busy")
            assert writers("all.keras") == [0, 1]
            for rank in (0, 2):
                if strategy.rank == rank:
                    model.save(f"ram://{rank}.keras")
                assert writers(f"{rank}.keras") == [rank]

        model.export(f"ram://export{strategy.rank}", verbose=False)
        assert tf.io.gfile.exists(f"ram://export{strategy.rank}/variables/variables.index")
        if not strategy.is_chief:
            with ThreadPoolExecutor() as pool, refused(UnsupportedError, url="ram://late.keras"):
                pool.submit(model.save, "ram://late.keras").result()


@pytest.mark.slow
@pytest.mark.skipif(not KERAS_3, reason="Keras 2 uploads a finished file")
@on_ranks(Layout(2, 1, "mpi"))
def test_sharded_weights_are_saved_to_a_url_and_then_to_a_disk():
    strategy = tfdist.distribute(shard_weights=True, fusion_bytes=0)
    model = trained()
    with mock.patch.object(saving, "_PRIVATE_SCHEMES", ()):
        model.save("ram://model.keras")
    model.save("model.keras")
    assert all(strategy.all_gather_object(tf.io.gfile.exists("ram://model.keras")))
    assert os.path.exists("model.keras")


@pytest.mark.every_stack
@on_ranks(Layout(2, 1, "mpi"))
def test_only_rank_0_may_ask_whether_to_overwrite():
    strategy = tfdist.distribute()
    model = untrained()
    for name in ("model.keras", "model.h5"):
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # of the legacy format
            if strategy.is_chief:
                with mock.patch.object(
                    saving, "write_and_move", wraps=saving.write_and_move
                ) as move:
                    model.save(name, overwrite=False)
                assert move.called
            strategy.all_gather_object(None)
            if not strategy.is_chief:
                with refused(UnsupportedError, path=name, rank=1):
                    model.save(name, overwrite=False)


@pytest.mark.every_stack
@pytest.mark.skipif(KERAS_3, reason="only Keras 2 saves weights under a prefix")
def test_a_prefix_may_end_in_a_slash(tmp_path):
    with tfdist.HierarchicalStrategy().scope():
        model = trained()
    model.save_weights(f"{tmp_path}/weights/")
    assert os.listdir(tmp_path) == ["weights"]
    model.load_weights(f"{tmp_path}/weights/").assert_existing_objects_matched()


@pytest.mark.slow
def test_an_export_that_fails_leaves_the_previous_one(tmp_path):
    with tfdist.HierarchicalStrategy().scope():
        model = trained()
    model.export(str(tmp_path / "export"))
    before = {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()}
    model.fit(X, X, verbose=0)
    # TensorFlow writes the variables first, and then the graph.
    target = "tensorflow.python.lib.io.file_io.atomic_write_string_to_file"
    with mock.patch(target, side_effect=OSError("full")), pytest.raises(OSError, match="full"):
        model.export(str(tmp_path / "export"))
    assert before == {file: file.read_bytes() for file in tmp_path.rglob("*") if file.is_file()}


@pytest.mark.every_stack
@on_ranks(Layout(2, 1, "mpi"))
def test_the_next_callback_finds_the_file_of_a_model_checkpoint():
    strategy = tfdist.distribute()
    found = []
    callbacks = [
        keras.callbacks.LambdaCallback(
            on_epoch_end=lambda epoch, logs: time.sleep(0.3 * strategy.is_chief)
        ),
        keras.callbacks.ModelCheckpoint("epoch{epoch}.keras"),
        keras.callbacks.LambdaCallback(
            on_epoch_end=lambda epoch, logs: found.append(os.path.exists(f"epoch{epoch + 1}.keras"))
        ),
    ]
    trained().fit(X, X, epochs=2, verbose=0, callbacks=callbacks)
    assert found == [True, True]


def test_a_run_is_named_after_its_script_and_arguments():
    assert folder_name(["/a/train.py", "1"]) == folder_name(["/b/train.py", "1"])
    commands = (
        ["train.py", "1", "2"],
        ["train.py", "1 2"],
        ["train.py"],
        ["other.py"],
        ["-c"],
        [""],
    )
    names = list(map(folder_name, commands))
    assert len(set(names)) == len(names)
    assert all(name[0].isalpha() for name in names)


@on_ranks(Layout(2, 1, "mpi"))
def test_all_ranks_get_one_run_folder():
    strategy = tfdist.distribute()
    sys.argv = ["train.py", f"--rank={strategy.rank}"]
    np.random.seed(7)
    folders = [strategy.run_folder(pathlib.Path("my runs")) for _ in range(2)]
    assert folders == [f"my runs/{folder_name(['train.py', '--rank=0'])}"] * 2
    assert os.listdir(folders[0]) == ["run.json"]
    assert np.random.random() == np.random.RandomState(7).random()  # the script's seed stays

    strategy.barrier()
    pathlib.Path(folders[0], "run.json").write_text("{")
    strategy.barrier()
    with pytest.raises(CheckpointError, match=r"run\.json is damaged"):
        strategy.run_folder("my runs")
    with refused(ArgumentTypeError, type="NoneType"):
        strategy.run_folder(None)
