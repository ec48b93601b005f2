"""A Horovod script for `make soak KIND=gpu`, which counts its resources after each epoch."""

import keras
import numpy as np

import tfdist.horovod.tensorflow.keras as hvd
from tests.gpu.endurance import count_all
from tests.horovod_api import parts
from tfdist.cli.selftest.endurance import MAX_ERROR
from tfdist.cli.selftest.resources import counting


def train(length, folder):
    """Each step has a new rate and momentum. Rank 0 alone predicts and saves."""
    hvd.init()
    parts.pin_gpu(hvd)
    model = parts.network(hvd.rank())
    model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.05, 0.5)), "mse")
    assert model.jit_compile
    x, y = parts.samples(9, 10)
    samples = []

    def end_epoch(epoch, logs):
        if hvd.rank() == 0:
            model.predict(x, batch_size=4, verbose=0)
            model.save(f"{folder}/model.keras")
        assert hvd.allgather([float(epoch)]).shape == [hvd.size()]
        samples.append(count_all())

    callbacks = [
        hvd.callbacks.BroadcastGlobalVariablesCallback(0),
        hvd.callbacks.MetricAverageCallback(),
        hvd.callbacks.LearningRateWarmupCallback(0.05, length.epochs),
        keras.callbacks.LambdaCallback(on_epoch_end=end_epoch),
    ]
    data = parts.batches(parts.samples(hvd.rank(), 4 * length.steps_per_epoch - hvd.rank()))
    with counting():
        history = model.fit(
            data,
            epochs=length.epochs,
            validation_data=(x, y),
            callbacks=callbacks,
            shuffle=False,
            verbose=0,
        )
    assert history.history["val_loss"][-1] < MAX_ERROR * np.mean(y**2)
    np.testing.assert_array_equal(*hvd.allgather_object(parts.weights_of(model)))
    return samples
