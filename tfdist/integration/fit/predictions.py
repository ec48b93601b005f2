"""What replicas predict, put together."""

import functools
from typing import Any

from tfdist._compat.keras_version import KERAS_3, keras_module
from tfdist.comm.process_group import is_ours


def patch_predictions() -> None:
    """Lets Keras take predictions in the order in which our strategy gathers them: that of the batch."""
    module: Any = keras_module("src.backend.tensorflow.trainer" if KERAS_3 else "src.engine.training")
    original = module._multi_worker_concat

    @functools.wraps(original)
    def concat(value: Any, strategy: Any) -> Any:
        if not is_ours(strategy):
            return original(value, strategy)
        return strategy.extended.group.all_gather_samples(strategy.experimental_local_results(value))

    module._multi_worker_concat = concat
    # Keras hands the results of one process's devices to `tf.sparse.concat` as a tuple, which that fails on.
    of_devices = module.concat
    module.concat = functools.wraps(of_devices)(lambda tensors, axis=0: of_devices(list(tensors), axis))
