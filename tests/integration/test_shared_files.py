"""Subclasses of Keras's file-writing callbacks on several ranks, and files without tfdist."""

import os
import pathlib
import pickle

import keras
import numpy as np
import pytest
import tensorflow as tf

from tests.support.callbacks.probes import build, fit, interrupt_at, Interrupted, weight
from tests.support.harness import Layout, on_ranks
from tests.support.references import compute_without_tfdist
from tfdist import HierarchicalStrategy
from tfdist._compat.keras_version import KERAS_3
from tfdist.mixed_precision import LossScaleOptimizer


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_subclasses_run_on_every_rank_and_share_their_files():
    os.chdir(os.environ["TMPDIR"])
    strategy = HierarchicalStrategy()

    def subclass(base):
        class Synchronized(base):
            def on_epoch_end(self, epoch, logs=None):
                strategy.barrier()  # it also makes the ranks write at the same moment
                super().on_epoch_end(epoch, logs)

        return Synchronized

    def train(last_update=-1):
        with strategy.scope():
            model = build()
        callbacks = [
            subclass(keras.callbacks.BackupAndRestore)("nested/backup"),
            subclass(keras.callbacks.CSVLogger)("log.csv", append=True),
            subclass(keras.callbacks.CSVLogger)(f"log{strategy.rank}.csv", append=True),
            subclass(keras.callbacks.ModelCheckpoint)("{epoch}/model.keras"),
            interrupt_at(model, last_update),
        ]
        fit(model, callbacks, epochs=6)
        return weight(model)

    with pytest.raises(Interrupted):
        train(5)
    assert train() == 12
    strategy.barrier()
    for name in ("log.csv", "log0.csv", "log1.csv"):
        rows = pathlib.Path(name).read_text().splitlines()
        assert [row.split(",")[0] for row in rows] == ["epoch", *"012345"]
    assert len(list(pathlib.Path().glob("?/model.keras"))) == 6
    assert not list(pathlib.Path("nested").rglob("latest*"))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:You are saving your model as an HDF5")
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_a_model_loads_without_tfdist(is_wrapped, tmp_path):
    x = np.ones((8, 1), "float32")
    keras.mixed_precision.set_global_policy("mixed_float16")
    try:
        with HierarchicalStrategy().scope():
            layers = [keras.layers.Dense(2), keras.layers.BatchNormalization()]
            model = keras.Sequential([keras.Input((1,)), *layers, keras.layers.Dropout(0.1)])
            optimizer = keras.optimizers.Adam()
            if is_wrapped:
                optimizer = keras.mixed_precision.LossScaleOptimizer(optimizer)
            model.compile(optimizer, keras.losses.MeanSquaredError())
    finally:
        keras.mixed_precision.set_global_policy("float32")
    model.fit(x, x, verbose=0)
    assert isinstance(model.optimizer, LossScaleOptimizer)

    names = ["model.keras", "model.h5", *([] if KERAS_3 else ["saved_model"])]
    for name in names:
        model.save(tmp_path / name)
    model.export(str(tmp_path / "exported"))
    pickled = pickle.dumps(model)

    def load():
        models = [keras.models.load_model(tmp_path / name) for name in names]
        models.append(pickle.loads(pickled))
        assert isinstance(models[1].optimizer, keras.mixed_precision.LossScaleOptimizer)
        exported = tf.saved_model.load(str(tmp_path / "exported"))
        return [function(x).numpy() for function in (*models, exported.serve)]

    for outputs in compute_without_tfdist(load):
        np.testing.assert_allclose(outputs, model(x), atol=1e-2)
