"""An embedding whose gradient is gathered, or all-reduced as a table."""

import horovod.tensorflow as hvd_tensorflow
import horovod.tensorflow.keras as hvd
import keras
import tensorflow as tf

from tests.horovod_api import parts

hvd.init()
parts.pin_gpu(hvd)
optimizers = {
    "sparse": hvd.DistributedOptimizer(parts.optimizers.SGD(0.2)),
    "dense": hvd.DistributedOptimizer(parts.optimizers.Adam(0.05), sparse_as_dense=True, groups=2),
    "sparse Adam": hvd.DistributedOptimizer(parts.optimizers.Adam(0.05)),
    "clipnorm": hvd.DistributedOptimizer(keras.optimizers.RMSprop(0.02, clipnorm=0.1)),
}
result = {}
for name, optimizer in optimizers.items():
    model = parts.text_network(0)
    model.compile(optimizer, "mse", jit_compile=parts.jit())
    data = parts.batches(parts.texts(hvd.rank(), 16 - hvd.rank()))
    result[f"{name} loss"] = model.fit(data, epochs=2, shuffle=False, verbose=0).history["loss"]
    result[f"{name} weights"] = parts.weights_of(model)


def loop(optimizer):
    model = parts.text_network(0)

    @tf.function(jit_compile=parts.jit())
    def step(x, y):
        with hvd_tensorflow.DistributedGradientTape(tf.GradientTape()) as tape:
            loss = tf.reduce_mean(tf.square(model(x) - y))
        gradients, _ = tf.clip_by_global_norm(tape.gradient(loss, model.weights), 0.5)
        optimizer.apply_gradients(zip(gradients, model.weights))

    for x, y in parts.batches(parts.texts(hvd.rank())):
        step(x, y)
    return parts.weights_of(model)


result["tape"] = loop(keras.optimizers.Adagrad(0.2, 0.001, clipvalue=0.02))
