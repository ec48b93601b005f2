"""The functions of Keras's losses and metrics that need no proof of treating each sample alone.

Any function that is not listed is analyzed like the user's code.
"""

import inspect
import re

from tfdist._compat.keras_version import is_keras_module

_PER_SAMPLE = frozenset(
    (
        "accuracy binary_accuracy binary_crossentropy binary_focal_crossentropy binary_matches "
        "categorical_accuracy categorical_crossentropy categorical_focal_crossentropy "
        "categorical_generalized_cross_entropy categorical_hinge concordance_correlation "
        "cosine_similarity ctc dice hinge huber kl_divergence log_cosh mean_absolute_error "
        "mean_absolute_percentage_error mean_squared_error mean_squared_logarithmic_error "
        "pearson_correlation poisson sparse_categorical_accuracy sparse_categorical_crossentropy "
        "sparse_categorical_focal_crossentropy sparse_categorical_matches "
        "sparse_top_k_categorical_accuracy sparse_top_k_categorical_matches squared_hinge "
        "top_k_categorical_accuracy tversky"
    ).split()
)
_ACCURACY_OF_KERAS_2 = re.compile(r"(TopK)?CategoricalAccuracy\..*<lambda>")


def is_listed_per_sample(wrapper: object, rank: int | None) -> bool:
    """Returns whether a loss or metric wraps a listed function, and spares the batch axis.

    `Dice(axis=(0, 1, 2))`, for one, sums over samples before it divides. `rank` is that of the
    predictions.
    """
    function = getattr(wrapper, "fn", None) or getattr(wrapper, "_fn", None)
    if not inspect.isfunction(function):
        return False
    if not all(is_keras_module(str(owner.__module__)) for owner in (type(wrapper), function)):
        return False
    name = function.__name__
    if name not in _PER_SAMPLE:
        return bool(_ACCURACY_OF_KERAS_2.fullmatch(function.__qualname__))

    axes = getattr(wrapper, "_fn_kwargs", {}).get("axis")
    if axes is None:
        if name in ("dice", "tversky"):  # they sum over all axes
            return False
        axes = [-1] if name.endswith(("similarity", "correlation")) else []
    elif not isinstance(axes, list | tuple):
        axes = [axes]
    if rank is None:
        return all(axis > 0 or axis == -1 for axis in axes)
    return all(axis not in (0, -rank) for axis in axes)
