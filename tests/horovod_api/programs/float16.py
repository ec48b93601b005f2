"""Mixed precision and fp16 compression. One batch overflows, on the last rank only."""

import horovod.tensorflow.keras as hvd
import keras

from tests.horovod_api import parts

hvd.init()
parts.pin_gpu(hvd)
keras.mixed_precision.set_global_policy("mixed_float16")
model = parts.network(0)
optimizer = hvd.DistributedOptimizer(parts.optimizers.SGD(0.5), compression=hvd.Compression.fp16)
model.compile(optimizer, "mse", loss_weights=[0.125], jit_compile=parts.jit())
keras.mixed_precision.set_global_policy("float32")
x, y = parts.samples(hvd.rank())
if hvd.rank() == hvd.size() - 1:
    y[5] = 1e5
model.fit(parts.batches((x, y)), epochs=2, shuffle=False, verbose=0)
scale = model.optimizer.dynamic_scale if hasattr(keras, "ops") else model.optimizer.loss_scale
result = {"float16 weights": parts.weights_of(model), "scale": scale.numpy()}
