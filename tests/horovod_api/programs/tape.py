"""A custom loop on a loss for each sample, which broadcasts within its first step."""

import horovod.tensorflow as hvd
import tensorflow as tf

from tests.horovod_api import parts

hvd.init()
parts.pin_gpu(hvd)
model = parts.network(hvd.rank())
optimizer = parts.optimizers.SGD(0.01, 0.9)


@tf.function(jit_compile=parts.jit())
def step(x, y, is_first):
    with tf.GradientTape() as tape:
        losses = tf.reduce_mean(tf.square(model(x, training=True) - y), 1)
    tape = hvd.DistributedGradientTape(tape)
    gradients, _ = tf.clip_by_global_norm(tape.gradient(losses, model.trainable_variables), 2.0)
    optimizer.apply_gradients(zip(gradients, model.trainable_variables))
    if is_first:
        hvd.broadcast_variables(model.variables, root_rank=0)
        hvd.broadcast_variables(parts.state_of(optimizer), root_rank=0)
    return hvd.allreduce(tf.reduce_sum(losses))


data = parts.batches(parts.samples(hvd.rank(), 14)).repeat(2)
losses = [float(step(x, y, number == 0)) for number, (x, y) in enumerate(data)]
result = {"weights": parts.weights_of(model), "loss": losses}
