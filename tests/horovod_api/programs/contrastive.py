"""A loss over the embeddings of all ranks, with both a tape and an optimizer; eager at first."""

import horovod.tensorflow as hvd
import tensorflow as tf

from tests.horovod_api import parts

hvd.init()
parts.pin_gpu(hvd)
settings = hvd.broadcast_object({"rate": 0.1 + hvd.rank()})
model = parts.text_network(0)
optimizer = hvd.DistributedOptimizer(parts.optimizers.SGD(settings["rate"]))


def step(words, targets):
    with tf.GradientTape() as tape:
        own = model(words)
        logits = tf.matmul(targets, hvd.allgather(own), transpose_b=True)
        loss = tf.reduce_mean(tf.reduce_logsumexp(logits, 1) - tf.reduce_sum(own * targets, 1))
    gradients = hvd.DistributedGradientTape(tape).gradient(loss, model.trainable_variables)
    optimizer.apply_gradients(zip(gradients, model.trainable_variables))
    return loss


data = parts.batches(parts.texts(hvd.rank(), 3 * (3 + hvd.rank())), 3 + hvd.rank())
steps = step, tf.function(step, jit_compile=parts.jit())
losses = [float(function(*batch)) for function in steps for batch in data]
result = {"weights": parts.weights_of(model), "losses": hvd.allgather_object(losses)}
