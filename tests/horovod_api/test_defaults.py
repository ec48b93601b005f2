"""The arguments that a script may leave out or pass in several forms."""

import tempfile

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist.horovod.tensorflow as hvd
import tfdist.horovod.tensorflow.keras as hvd_keras
from tests.horovod_api import parts
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist.errors import ArgumentTypeError, InvalidArgumentError, LaunchError, UnsupportedError

TWO = Layout(2, 1, "tensorflow")


@pytest.mark.every_stack
@on_ranks(TWO)
def test_the_initial_rate_is_the_optimizers_unless_a_run_resumes():
    hvd.init()
    model = parts.network(0)
    model.compile(hvd.DistributedOptimizer(parts.optimizers.SGD(0.5)), "mse")

    def create_callbacks():
        return [
            hvd_keras.callbacks.LearningRateWarmupCallback(warmup_epochs=1),
            hvd_keras.callbacks.LearningRateScheduleCallback(multiplier=0.5, start_epoch=1),
            parts.Rates(),
        ]

    def fit(callbacks, first, end):
        model.fit(*parts.samples(0), 8, end, 0, callbacks, initial_epoch=first)
        return callbacks[-1].values

    callbacks = create_callbacks()
    assert fit(callbacks, 0, 3) == [0.375, 0.5, 0.5, 0.5, 0.25, 0.25]
    assert fit(callbacks, 3, 4)[6:] == [0.125, 0.125]
    with refused(InvalidArgumentError, iterations=8):
        fit(create_callbacks(), 0, 1)
    with refused(ArgumentTypeError, initial_lr=0.1):
        hvd_keras.callbacks.LearningRateScheduleCallback(0.1, start_epoch=3)


@on_ranks(Layout(2, 1, "mpi"), Layout(3, 1, "mpi"))
def test_init_takes_the_communicator_of_all_ranks():
    from mpi4py import MPI

    with refused(UnsupportedError, name="comm"):
        hvd.init(comm=MPI.COMM_SELF)
    hvd.init(comm=MPI.COMM_WORLD)
    assert (hvd.rank(), hvd.size()) == (MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size)
    assert hvd.allreduce(1, op=hvd.Sum) == MPI.COMM_WORLD.allreduce(1)
    assert hvd.global_process_set.mpi_comm is MPI.COMM_WORLD


@pytest.mark.slow
@on_ranks(TWO)
def test_init_refuses_a_communicator_of_a_job_that_mpi_has_not_started():
    mpi = pytest.importorskip("mpi4py.MPI")
    with refused(LaunchError, mpi_size=1, size=2):
        hvd.init(comm=mpi.COMM_WORLD)


def test_the_best_model_needs_a_path():
    model = parts.network(0)
    model.compile("sgd", "mse")
    with refused(InvalidArgumentError, filepath=None):
        model.fit(*parts.samples(0), callbacks=[hvd_keras.callbacks.BestModelCheckpoint("loss")])


@pytest.mark.every_stack
@on_ranks(TWO)
def test_synchronized_statistics_keep_a_small_variance_beside_a_large_mean():
    hvd.init()
    values = 1e4 + np.float32([[[-3], [-1]], [[1], [3]]])
    layer = hvd.SyncBatchNormalization(momentum=0.0)
    layer(tf.constant(values[hvd.rank()]), training=True)
    np.testing.assert_allclose(layer.moving_variance, [5])


@pytest.mark.every_stack
def test_keras_loads_synchronized_batch_normalization(tmp_path):
    model = parts.network(0, hvd.SyncBatchNormalization(momentum=0.5))
    model.save(tmp_path / "model.keras")
    loaded = keras.models.load_model(tmp_path / "model.keras").layers[1]
    assert (type(loaded), loaded.momentum) == (hvd.SyncBatchNormalization, 0.5)
    assert isinstance(loaded, keras.layers.BatchNormalization)


@pytest.mark.every_stack
@pytest.mark.skipif(hasattr(keras, "ops"), reason="only Keras 2 saves a model as a SavedModel")
@on_ranks(TWO)
def test_one_rank_saves_synchronized_batch_normalization_as_a_saved_model():
    hvd.init()
    model = parts.network(0, hvd.SyncBatchNormalization())
    model(parts.samples(hvd.rank())[0], training=True)
    if hvd.rank() == 0:
        with tempfile.TemporaryDirectory() as folder:
            model.save(folder)
            assert type(keras.models.load_model(folder).layers[1]) is hvd.SyncBatchNormalization
