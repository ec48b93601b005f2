"""A Horovod script with only its import changed, which the tests of installation and image run."""

import keras
import numpy as np

import tfdist.horovod.tensorflow.keras as hvd

hvd.init()
# Each rank's own data would pull the weights to its rank, so only an all-reduce finds the mean.
x = np.random.default_rng(0).normal(size=(512, 4)).astype("float32")
y = hvd.rank() * x.sum(1)
model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.1)), "mse")
broadcast = hvd.callbacks.BroadcastGlobalVariablesCallback(0)
model.fit(x, y, epochs=6, shuffle=False, verbose=0, callbacks=[broadcast])
assert hvd.size() == 2
np.testing.assert_allclose(model.get_weights()[0], 0.5, atol=1e-3)
if hvd.rank() == 0:
    print("a Horovod script trained on 2 ranks")
