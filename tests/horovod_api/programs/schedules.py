"""Constant, stepped and smooth schedules, after a first `fit` without any."""

import horovod.keras as hvd

from tests.horovod_api import parts

hvd.init()
parts.pin_gpu(hvd)
model = parts.network(0)
optimizer = hvd.DistributedOptimizer(parts.optimizers.SGD(0.05, 0.9), gradient_predivide_factor=4)
model.compile(optimizer, "mse", jit_compile=parts.jit())
data = parts.batches(parts.samples(hvd.rank())).repeat()
model.fit(data, steps_per_epoch=4, shuffle=False, verbose=0)
rates = parts.Rates()
Schedule = hvd.callbacks.LearningRateScheduleCallback
callbacks = [
    Schedule(0.05, 0.5, start_epoch=1, end_epoch=4),
    Schedule(0.05, lambda epoch: 1 / epoch, 4, 5, staircase=False),
    Schedule(0.05, lambda epoch: 0.1 * epoch, 5, momentum_correction=False),
    rates,
]
history = model.fit(
    data, epochs=7, steps_per_epoch=4, callbacks=callbacks, shuffle=False, verbose=0
)
result = {"weights": parts.weights_of(model), "rates": rates.values, **history.history}
