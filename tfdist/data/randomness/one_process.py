"""Makes unseeded shuffles reproducible in a job of one process, so that it can resume exactly.

A job of several ranks needs no help, since the strategy sets a global seed for all of them. With
one process the strategy sets no global seed, so that all other random operations behave as in plain
TensorFlow.
"""

import contextlib
import types
from collections.abc import Iterator

import tensorflow as tf
from tensorflow.python.data.ops import shuffle_op
from tensorflow.python.data.util import random_seed as dataset_seeds
from tensorflow.python.eager import context
from tensorflow.python.framework.random_seed import DEFAULT_GRAPH_SEED

from tfdist._compat.patches import Patch, patch
from tfdist.data.randomness.iteration_count import count_iterators
from tfdist.data.randomness.unseeded import patch_dataset_functions


@patch(
    "An unseeded `shuffle` takes its seed from the system, so a resumed epoch would repeat some "
    "samples and miss others.",
    targets={"tensorflow.python.data.ops.shuffle_op": ["random_seed"]},
)
def patch_shuffle_seeds(patch: Patch) -> None:
    """Makes an unseeded shuffle draw its seed as it would under a global seed."""

    def get_seed(seed: int | tf.Tensor | None) -> tuple[tf.Tensor, tf.Tensor]:
        if seed is None and context.global_seed() is None and tf.executing_eagerly():
            seed = context.context()._rng.randint(0, tf.int32.max)
        return dataset_seeds.get_seed(seed)

    patch.set(shuffle_op, "random_seed", types.SimpleNamespace(get_seed=get_seed))


@contextlib.contextmanager
def drawing_by_pass() -> Iterator[None]:
    """Traces the dataset functions in this block as in a job of several ranks; see `unseeded`."""
    if context.global_seed() is not None:
        yield
        return
    patch_dataset_functions()
    count_iterators()
    context.context()._seed = DEFAULT_GRAPH_SEED  # `set_seed` would also clear the kernel cache
    try:
        yield
    finally:
        context.context()._seed = None
