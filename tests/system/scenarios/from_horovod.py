"""A migrated Horovod script, with the old code in comments: horovodrun -np 2 python from_horovod.py
OUTPUT.
"""

import common
import keras
import tensorflow as tf

args = common.parser.parse_args()
if not args.plain:
    import tfdist

    strategy = tfdist.distribute()  # hvd.init()
    print(strategy)

size = 2 if args.plain else strategy.size  # hvd.size()
model = common.build_model()
# .shard(hvd.size(), hvd.rank()).shuffle(512, seed=hvd.rank()).repeat().batch(16)
dataset = (
    tf.data.Dataset.from_tensor_slices(common.load_data(512))
    .shuffle(512, seed=0)
    .repeat()
    .batch(16 * size)
)
optimizer = keras.optimizers.SGD(0.02 * size, momentum=0.9)  # hvd.DistributedOptimizer(...)
model.compile(optimizer, "sparse_categorical_crossentropy", metrics=["accuracy"])
# BroadcastGlobalVariablesCallback(0), MetricAverageCallback(), and ModelCheckpoint only if
# hvd.rank() == 0
callbacks = [keras.callbacks.ModelCheckpoint(args.output / "epoch-{epoch}.keras")]
history = model.fit(dataset, steps_per_epoch=32 // size, epochs=3, callbacks=callbacks)
common.report(args.output, model, **history.history)
