"""Rules that say whether a built-in Keras loss or metric function treats each sample alone.

These rules decide cases that the rules for single operations cannot, such as labels of unknown
rank. A function without a rule is analyzed like the user's code.
"""

import inspect
import re
from collections.abc import Sequence

from tfdist.graph.user_code import is_keras_module
from tfdist.spmd.rules.registry import keras_rule, KERAS_RULES, Ranks

_ACCURACY_OF_KERAS_2 = re.compile(r"(TopK)?CategoricalAccuracy\..*<lambda>")


def is_per_sample_loss(wrapper: object, rank: int | None) -> bool:
    """Returns whether a rule shows that a loss or metric object treats each sample alone.

    `rank` is the rank of the predictions; None if it is unknown.
    """
    function = getattr(wrapper, "fn", None) or getattr(wrapper, "_fn", None)
    if not inspect.isfunction(function):
        return False
    if not all(is_keras_module(str(owner.__module__)) for owner in (type(wrapper), function)):
        return False
    name = function.__name__
    if _ACCURACY_OF_KERAS_2.fullmatch(function.__qualname__):
        name = "categorical_accuracy"
    return name in KERAS_RULES and KERAS_RULES[name](wrapper, {rank})


def is_per_sample_function(function: object) -> bool:
    """Returns whether a rule shows that a loss or metric function treats each sample alone.

    The function is assumed to be called with its default arguments.
    """
    if not inspect.isfunction(function) or not is_keras_module(str(function.__module__)):
        return False
    return function.__name__ in KERAS_RULES and KERAS_RULES[function.__name__](function, {None})


@keras_rule("accuracy binary_accuracy binary_matches categorical_accuracy")
@keras_rule("binary_crossentropy binary_focal_crossentropy categorical_crossentropy")
@keras_rule("categorical_focal_crossentropy categorical_generalized_cross_entropy")
@keras_rule("categorical_hinge ctc hinge huber kl_divergence log_cosh poisson squared_hinge")
@keras_rule("mean_absolute_error mean_absolute_percentage_error")
@keras_rule("mean_squared_error mean_squared_logarithmic_error")
@keras_rule("sparse_categorical_accuracy sparse_categorical_matches top_k_categorical_accuracy")
@keras_rule("sparse_categorical_crossentropy sparse_categorical_focal_crossentropy")
@keras_rule("sparse_top_k_categorical_accuracy sparse_top_k_categorical_matches")
def _by_sample(wrapper: object, ranks: Ranks) -> bool:
    return _spares_batch_axis(wrapper, ranks, default=[])


@keras_rule("concordance_correlation cosine_similarity pearson_correlation")
def _along_last_axis(wrapper: object, ranks: Ranks) -> bool:
    return _spares_batch_axis(wrapper, ranks, default=[-1])


@keras_rule("dice tversky")
def _ratio_of_sums(wrapper: object, ranks: Ranks) -> bool:
    """Requires an `axis`, since these losses by default sum over the batch before they divide."""
    return _spares_batch_axis(wrapper, ranks, default=[0])


def _spares_batch_axis(wrapper: object, ranks: Ranks, default: Sequence[int]) -> bool:
    axes = getattr(wrapper, "_fn_kwargs", {}).get("axis")
    if axes is None:
        axes = default
    elif not isinstance(axes, list | tuple):
        axes = [axes]
    (rank,) = ranks
    if rank is None:
        return all(axis > 0 or axis == -1 for axis in axes)
    return all(axis not in (0, -rank) for axis in axes)
