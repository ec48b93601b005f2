"""Gathers the replicas' predictions in the order of the batch."""

import functools

import tensorflow as tf

from tfdist._compat.locations import trainer_module
from tfdist._compat.patches import Patch, patch
from tfdist.comm.process_group import is_ours


@patch(
    "Keras interleaves the predictions of workers, while our shards are consecutive parts of the "
    "batch.",
    targets={
        "keras.src.backend.tensorflow.trainer": ["_multi_worker_concat", "concat"],
        "keras.src.engine.training": ["_multi_worker_concat", "concat"],
    },
)
def patch_predictions(patch: Patch) -> None:
    """Replaces Keras's concatenation by an all-gather."""
    module = trainer_module()
    original = module._multi_worker_concat

    @functools.wraps(original)
    def concat(value: object, strategy: tf.distribute.Strategy) -> object:
        if not is_ours(strategy):
            return original(value, strategy)
        return strategy.extended.group.all_gather_samples(
            strategy.experimental_local_results(value)
        )

    patch.set(module, "_multi_worker_concat", concat)
    # Keras hands the results of one process's devices to `tf.sparse.concat` as a tuple, which it
    # rejects.
    original_local = module.concat

    @functools.wraps(original_local)
    def concat_local(tensors: tuple[tf.Tensor, ...], axis: int = 0) -> object:
        return original_local(list(tensors), axis)

    patch.set(module, "concat", concat_local)
