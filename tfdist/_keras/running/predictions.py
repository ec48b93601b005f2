"""What replicas predict, put together."""

import functools
from typing import Any

from tfdist._keras.version import KERAS_3, keras_module


def mend_predictions() -> None:
    """Lets Keras take predictions in the order in which our strategy gathers them: that of the batch."""
    module: Any = keras_module("src.backend.tensorflow.trainer" if KERAS_3 else "src.engine.training")
    original = module._multi_worker_concat

    @functools.wraps(original)
    def concat(value: Any, strategy: Any) -> Any:
        return strategy.gather(value, axis=0) if hasattr(strategy.extended, "ranks") else original(value, strategy)

    module._multi_worker_concat = concat
