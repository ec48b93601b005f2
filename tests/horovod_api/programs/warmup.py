"""Warmup with Nesterov momentum, batch normalization, and last batches of unequal sizes."""

import horovod.tensorflow.keras as hvd
import keras

from tests.horovod_api import parts

hvd.init()
parts.pin_gpu(hvd)
rate = 0.02 * hvd.size()
model = parts.network(hvd.rank(), keras.layers.BatchNormalization(momentum=0.5))
optimizer = hvd.DistributedOptimizer(parts.optimizers.SGD(rate, 0.9, nesterov=True))
model.compile(optimizer, "mse", metrics=["mae"], jit_compile=parts.jit())
rates = parts.Rates()
callbacks = [
    hvd.callbacks.BroadcastGlobalVariablesCallback(0),
    hvd.callbacks.MetricAverageCallback(),
    hvd.callbacks.LearningRateWarmupCallback(rate, warmup_epochs=2),
    rates,
]
data = parts.batches(parts.samples(hvd.rank(), 18 - hvd.rank()), 6)
validation = parts.batches(parts.samples(9 + hvd.rank()))
history = model.fit(
    data, epochs=3, validation_data=validation, callbacks=callbacks, shuffle=False, verbose=0
)
result = {"weights": parts.weights_of(model), "rates": rates.values, **history.history}
if hvd.rank() == 0:
    result["evaluated"] = model.evaluate(parts.batches(parts.samples(20)), verbose=0)
    result["predicted"] = model.predict(parts.samples(20, 3)[0], verbose=0)
