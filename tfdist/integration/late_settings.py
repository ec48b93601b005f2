"""Explains TensorFlow's refusal of device and thread settings that follow a strategy."""

import functools
from collections.abc import Callable

from tensorflow.python.eager.context import Context

from tfdist._compat.patches import Patch, patch
from tfdist.errors import UsageError


@patch(
    "A strategy starts TensorFlow, whose error for a later setting does not say what has done so.",
    targets={
        "tensorflow.python.eager.context.Context": [
            "inter_op_parallelism_threads",
            "intra_op_parallelism_threads",
            "set_logical_device_configuration",
            "set_memory_growth",
            "set_visible_devices",
        ]
    },
)
def patch_late_settings(patch: Patch) -> None:
    """Makes a setting that comes too late raise a `UsageError` that names the cause.

    `UsageError` is a `RuntimeError`, like the error of TensorFlow that it replaces.
    """
    (names,) = patch.targets.values()
    for name in names:
        original = getattr(Context, name)
        if isinstance(original, property) and original.fset is not None:
            patch.set(Context, name, original.setter(_explaining(original.fset)))
        else:
            patch.set(Context, name, _explaining(original))


def _explaining(configure: Callable[..., None]) -> Callable[..., None]:
    @functools.wraps(configure)
    def explained(*args: object, **kwargs: object) -> None:
        try:
            configure(*args, **kwargs)
        except RuntimeError as error:
            raise UsageError(
                f"{str(error).rstrip('.')}. `tfdist.distribute()` starts TensorFlow: move this "
                "setting before it, or remove it: each rank gets its share of GPUs and cores.",
                setting=configure.__name__,
            ) from None

    return explained
