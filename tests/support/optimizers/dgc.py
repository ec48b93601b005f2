"""DGC optimizers, gradients for them, and a traced step."""

import numpy as np
import tensorflow as tf

from tfdist.optimizers import DGC

SHAPE = (20, 30)


def make(**kwargs):
    """Returns DGC with the paper's rule, unless `flush_momentum` is given."""
    settings = {"learning_rate": 1.0, "rampup": (), "dense_below": 0, "sparsity": 0.9}
    return DGC(**{**settings, "flush_momentum": False, **kwargs})


def gradients_of(seed, steps, shape=SHAPE):
    generator = np.random.default_rng(seed)
    return [tf.constant(generator.normal(size=shape).astype("float32")) for _ in range(steps)]


def state_of(optimizer, variable, name="residual"):
    return optimizer.slot(name, variable).numpy().reshape(SHAPE)


def step_under(strategy, optimizer, w):
    """A traced step in which each replica has the gradient of its number."""

    def replica(gradients):
        number = tf.distribute.get_replica_context().replica_id_in_sync_group
        optimizer.apply_gradients([(tf.gather(gradients, number), w)])

    return tf.function(lambda gradients: strategy.run(replica, (gradients,)))
