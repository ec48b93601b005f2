"""Rank 0 alone saves and loads, and the others receive its weights and optimizer state."""

import horovod.tensorflow.keras as hvd
import keras

from tests.horovod_api import parts

hvd.init()
parts.pin_gpu(hvd)
path = "epoch-{epoch}." + ("keras" if hasattr(keras, "ops") else "h5")


def train(last_saved, epochs):
    start = int(hvd.broadcast(last_saved, 0, name="resume_from_epoch"))
    if start and hvd.rank() == 0:
        model = hvd.load_model(path.format(epoch=start), legacy_opts=True)
    else:
        model = parts.network(hvd.rank())
        model.compile(hvd.DistributedOptimizer(parts.optimizers.Adam(0.02)), "mse")
    model.jit_compile = parts.jit()
    callbacks = [hvd.callbacks.BroadcastGlobalVariablesCallback(0)]
    if hvd.rank() == 0:
        callbacks.append(keras.callbacks.ModelCheckpoint(path))
    data = parts.batches(parts.samples(hvd.rank()))
    model.fit(
        data, epochs=epochs, initial_epoch=start, callbacks=callbacks, shuffle=False, verbose=0
    )
    return model


train(0, 2)
model = train(2 if hvd.rank() == 0 else 0, 4)
result = {"weights": parts.weights_of(model), "iterations": model.optimizer.iterations.numpy()}
result.update(model.history.history)
