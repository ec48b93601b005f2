"""Patches how Keras 3 creates the functions that run its steps."""

from __future__ import annotations

from tfdist._compat.keras_version import keras
from tfdist._compat.older_keras import step_wrapper
from tfdist._compat.patches import Patch, patch
from tfdist.integration.fit.direct_calls import calling_directly
from tfdist.integration.fit.jit_compile import leaving_xla_to_strategy
from tfdist.integration.fit.single_batches import making_two


@patch(
    "Keras 3 would compile the whole of `Strategy.run` with its collectives, use one trace for a "
    "whole batch and for a shard of the same shape, and call it through the slow dispatch of "
    "`tf.function`.",
    targets={
        "keras.Model": [
            "make_train_function",
            "make_test_function",
            "make_predict_function",
            "_autoconvert_optionals",
        ]
    },
)
def patch_step_functions(patch: Patch) -> None:
    """Wraps the three methods that create step functions, and the function of one step."""
    for name in ("train_function", "test_function", "predict_function"):
        make = getattr(keras.Model, f"make_{name}")
        patch.set(
            keras.Model, f"make_{name}", making_two(leaving_xla_to_strategy(make, name), name)
        )
    wrap = step_wrapper()
    if wrap is not None:  # steps are right without it
        patch.set(keras.Model, "_autoconvert_optionals", calling_directly(wrap))
