"""Summed batches during a warmup, and averaged ones under a schedule; updates span epochs."""

import horovod.tensorflow.keras as hvd
import keras

from tests.horovod_api import parts

hvd.init()
parts.pin_gpu(hvd)
decay = keras.optimizers.schedules.ExponentialDecay(0.05, 4, 0.5)
warmup = hvd.callbacks.LearningRateWarmupCallback(0.03, 2)
settings = {
    "summed": (parts.optimizers.SGD(0.03, 0.8), False, [warmup]),
    "averaged": (parts.optimizers.Adam(decay), True, []),
}
result = {}
for name, (optimizer, averages, callbacks) in settings.items():
    model = parts.network(hvd.rank())
    optimizer = hvd.DistributedOptimizer(
        optimizer, backward_passes_per_step=3, average_aggregated_gradients=averages
    )
    model.compile(optimizer, "mse", jit_compile=parts.jit())
    callbacks.append(hvd.callbacks.BroadcastGlobalVariablesCallback(1))
    data = parts.batches(parts.samples(hvd.rank()))
    history = model.fit(data, epochs=4, callbacks=callbacks, shuffle=False, verbose=0)
    result[f"{name} weights"] = parts.weights_of(model)
    result[f"{name} loss"] = history.history["loss"]
    result[f"{name} iterations"] = optimizer.iterations.numpy()
