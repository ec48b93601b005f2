"""Loss reductions outside of distributed steps, where they see the full batch."""

import functools
from collections.abc import Callable

import tensorflow as tf

from tfdist.integration.outside.primary import default_strategy, is_outside_step


def undistributed_outside_steps(function: Callable[..., object]) -> Callable[..., object]:
    """Wraps a function that TensorFlow or Keras 2 would refuse to run outside of replicas.

    Outside of a distributed step, the wrapper hides the strategy while the function runs.
    """

    @functools.wraps(function)
    def call(*args: object, **kwargs: object) -> object:
        if not is_outside_step(tf.distribute.get_strategy()):
            return function(*args, **kwargs)
        with default_strategy():
            return function(*args, **kwargs)

    return call
