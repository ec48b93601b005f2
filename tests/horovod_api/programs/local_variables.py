"""Each rank has an embedding table of its own below shared layers: by `fit`, and by a tape."""

import horovod.tensorflow as hvd
import horovod.tensorflow.keras as hvd_keras
import tensorflow as tf

from tests.horovod_api import parts

hvd.init()
parts.pin_gpu(hvd)
data = parts.batches(parts.texts(hvd.rank()))
result = {}

for scales in (True, False):
    model = parts.text_network(hvd.rank())
    table, _, bias = model.trainable_weights
    optimizer = hvd_keras.DistributedOptimizer(
        parts.optimizers.SGD(0.1), scale_local_gradients=scales
    )
    optimizer.register_local_var(table)
    optimizer.register_local_var(bias)
    model.compile(optimizer, "mse", jit_compile=parts.jit())
    broadcast = hvd_keras.callbacks.BroadcastGlobalVariablesCallback(0, local_variables=table)
    broadcast.register_local_var(bias)
    model.fit(data, epochs=2, callbacks=[broadcast], shuffle=False, verbose=0)
    result[f"fit, scaled: {scales}"] = parts.weights_of(model)


def train_by_tape(**options):
    model = parts.text_network(0)
    optimizer = parts.optimizers.SGD(0.1)

    @tf.function(jit_compile=parts.jit())
    def step(x, y):
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(model(x) - y))
        tape = hvd.DistributedGradientTape(tape, **options)
        tape.register_local_source(model.trainable_weights[0])
        local, shared = tape.get_local_and_global_gradients(loss, model.trainable_weights)
        assert (len(local), len(shared)) == (1, 2)
        optimizer.apply_gradients([(gradient, weight) for weight, gradient in local + shared])

    for batch in data:
        step(*batch)
    return parts.weights_of(model)


result["tape"] = train_by_tape()
result["tape, summed"] = train_by_tape(op=hvd.Sum)
result["tape, not scaled"] = train_by_tape(scale_local_gradients=False)
