"""A summed loss and summed gradients, which are clipped; two steps in each call."""

import horovod.tensorflow.keras as hvd
import keras

from tests.horovod_api import parts

hvd.init()
parts.pin_gpu(hvd)
model = parts.network(0)
optimizer = hvd.DistributedOptimizer(keras.optimizers.SGD(0.02, global_clipnorm=4.0), op=hvd.Sum)
loss = keras.losses.MeanSquaredError(reduction="sum")
model.compile(optimizer, loss, steps_per_execution=2, jit_compile=parts.jit())
history = model.fit(parts.batches(parts.samples(hvd.rank())), epochs=3, shuffle=False, verbose=0)
result = {"weights": parts.weights_of(model), **history.history}
result["mean loss"] = hvd.allreduce(history.history["loss"], name="losses")
