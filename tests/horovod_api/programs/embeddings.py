"""An embedding whose gradient is gathered, or all-reduced as a table."""

import horovod.tensorflow.keras as hvd

from tests.horovod_api import parts

hvd.init()
parts.pin_gpu(hvd)
optimizers = {
    "sparse": hvd.DistributedOptimizer(parts.optimizers.SGD(0.2)),
    "dense": hvd.DistributedOptimizer(parts.optimizers.Adam(0.05), sparse_as_dense=True, groups=2),
}
result = {}
for name, optimizer in optimizers.items():
    model = parts.text_network(0)
    model.compile(optimizer, "mse", jit_compile=parts.jit())
    data = parts.batches(parts.texts(hvd.rank(), 16 - hvd.rank()))
    result[f"{name} loss"] = model.fit(data, epochs=2, shuffle=False, verbose=0).history["loss"]
    result[f"{name} weights"] = parts.weights_of(model)
