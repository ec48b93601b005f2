"""The left column of the table in docs/getting_started/migration.md; see test_migration.py."""

import horovod.tensorflow as hvd_tensorflow
import horovod.tensorflow.keras as hvd
import keras
import tensorflow as tf

from tests.horovod_api import parts

hvd.init()
samples = tf.data.Dataset.from_tensor_slices(parts.samples(0, 48))
data = samples.shard(hvd.size(), hvd.rank()).batch(4)
rate = 0.01 * hvd.size()
result = {}


def fit(name, *callbacks, loss="mse", data=data, **options):
    model = parts.network(0)
    model.compile(hvd.DistributedOptimizer(parts.optimizers.SGD(rate, 0.5), **options), loss)
    rates = parts.Rates()
    callbacks = [hvd.callbacks.MetricAverageCallback(), *callbacks, rates]
    steps = len(samples.batch(4)) // hvd.size()
    history = model.fit(
        data.repeat(), epochs=3, steps_per_epoch=steps, callbacks=callbacks, verbose=0
    )
    result[name] = {"weights": parts.weights_of(model).tolist(), "rates": rates.values}
    result[name]["loss"] = list(map(float, history.history["loss"]))
    return model


result["evaluated"] = float(hvd.allreduce(fit("plain").evaluate(data, verbose=0)))
fit("summed loss", loss=keras.losses.MeanSquaredError(reduction="sum"))
fit("summed gradients", op=hvd.Sum)
fit("accumulation", backward_passes_per_step=2)
fit("averaged accumulation", backward_passes_per_step=2, average_aggregated_gradients=True)
fit("schedule", hvd.callbacks.LearningRateScheduleCallback(rate, lambda _: 0.1, start_epoch=1))
fit(
    "two factors",
    hvd.callbacks.LearningRateScheduleCallback(rate, lambda _: 0.1, start_epoch=1, end_epoch=2),
    hvd.callbacks.LearningRateScheduleCallback(rate, lambda _: 0.05, start_epoch=2),
)
files = [parts.samples(seed, 4) for seed in range(12)]
fit("files", data=parts.batches(parts.joined(files[hvd.rank() :: hvd.size()])))
fit("fp16", compression=hvd.Compression.fp16)
fit("warmup", hvd.callbacks.LearningRateWarmupCallback(rate, 2))
fit("both", hvd.callbacks.LearningRateWarmupCallback(rate, 2), backward_passes_per_step=2)

model = parts.network(hvd.rank())
optimizer = parts.optimizers.SGD(rate)
hvd_tensorflow.broadcast_variables(model.variables, 0)
losses = []
for x, y in data:
    with hvd_tensorflow.DistributedGradientTape(tf.GradientTape()) as tape:
        per_sample = tf.reduce_mean(tf.square(model(x) - y), 1)
    optimizer.apply_gradients(zip(tape.gradient(per_sample, model.weights), model.weights))
    losses.append(float(hvd.allreduce(tf.reduce_mean(per_sample))))
result["loop"] = {"weights": parts.weights_of(model).tolist(), "loss": losses}
result["own value"] = float(hvd.allreduce(float(hvd.rank())))
ops = (hvd_tensorflow.Average, hvd_tensorflow.Sum, hvd_tensorflow.Min, hvd_tensorflow.Max)
result["everyday"] = {
    "local": [hvd.local_rank(), hvd.local_size()],
    "is chief": hvd.rank() == 0,
    "broadcast": hvd_tensorflow.broadcast_object({"rank": hvd.rank()}, 1),
    "gathered": hvd_tensorflow.allgather_object({"rank": hvd.rank()}),
    "reduced": [float(hvd.allreduce(hvd.rank() + 1.0, op=op)) for op in ops],
}
