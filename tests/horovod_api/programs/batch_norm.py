"""Synchronized batch normalization on unlike data with unequal last batches, and its best model."""

import os

import horovod.tensorflow as hvd
import horovod.tensorflow.keras as hvd_keras
import keras

from tests.horovod_api import parts

hvd.init()
parts.pin_gpu(hvd)
model = parts.network(0, hvd.SyncBatchNormalization(momentum=0.5))
optimizer = hvd_keras.DistributedOptimizer(parts.optimizers.SGD(0.1))
model.compile(optimizer, "mean_squared_error", jit_compile=parts.jit())
x, y = parts.samples(hvd.rank(), 14 + hvd.rank() % 2)

# The highest loss is that of an early epoch, so the last one must not overwrite its file.
checkpoint = hvd_keras.callbacks.BestModelCheckpoint("loss", mode="max")
checkpoint.filepath = os.path.abspath("best.h5")
callbacks = [hvd_keras.callbacks.MetricAverageCallback(), checkpoint]
history = model.fit(
    parts.batches((x + hvd.rank(), y)), epochs=3, callbacks=callbacks, shuffle=False, verbose=0
)
best = keras.models.load_model(
    checkpoint.filepath, {"SyncBatchNormalization": hvd.SyncBatchNormalization}, compile=False
)
result = {
    "weights": parts.weights_of(model),
    "best weights": parts.weights_of(best),
    "predictions": best(x, training=False),
}
