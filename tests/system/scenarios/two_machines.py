"""Trains a classifier on shuffled data with an uneven last batch: tfdist run -H a,b two_machines.py
OUTPUT.
"""

import common
import keras
import tensorflow as tf

args = common.parser.parse_args()
if not args.plain:
    import tfdist

    tfdist.distribute()

model = common.build_model()
dataset = tf.data.Dataset.from_tensor_slices(common.load_data(501)).shuffle(501, seed=2).batch(32)
model.compile(keras.optimizers.Adam(0.01), "sparse_categorical_crossentropy", metrics=["accuracy"])
history = model.fit(dataset, epochs=4, validation_data=common.load_data(201, seed=1))
common.report(args.output, model, **history.history)
