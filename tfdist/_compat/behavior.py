"""The table of what Keras 2 and Keras 3 do differently, where no adapter can hide it."""

import dataclasses
from typing import Literal

from tfdist._compat.keras_version import KERAS_3
from tfdist.compatibility import Feature, Features


@dataclasses.dataclass(frozen=True)
class Behavior:
    """What a major version of Keras does."""

    # Compiling.
    default_jit_compile: Literal["auto", False]
    checks_jit_support: bool
    """`compile` turns XLA off for a model with a layer that does not support it."""
    compiles_foreign_weights: bool
    """`compile` accepts weights that were created outside of the strategy's scope."""

    # Steps.
    shares_train_function: bool
    """`fit` and `train_on_batch` run the same trace."""
    reads_batch_before_step: bool
    """A train function can be given a batch that Python has already read."""
    builds_metrics_in_first_step: bool
    """The variables of the compiled metrics do not exist until the first step."""
    rate_log_key: str
    """The name under which callbacks log the learning rate."""

    # Input.
    reads_grain: bool
    calls_on_epoch_begin: bool
    """A `PyDataset` has the hook `on_epoch_begin`, and not only `on_epoch_end`."""
    reshuffles_after_callbacks: bool
    """A `PyDataset` ends its epoch only after the callbacks have ended theirs."""
    reads_from_initial_epoch: bool
    """An epoch's order of shuffled arrays or a `PyDataset` depends on `initial_epoch`."""

    # Optimizers.
    applies_scaled_gradients: bool
    """Gradients still carry the loss scale when they are all-reduced and applied."""
    works_with_horovod_optimizer: bool
    """Horovod's `DistributedOptimizer` all-reduces in `fit`, without any strategy."""
    sgd_always_has_velocity: bool
    """SGD multiplies a velocity by the momentum even if that is 0."""
    supports_norms_of_shards: bool
    """Clipping and trust ratios can be given the full norm of a variable that is split by rows."""
    ema_starts_at_zero: bool
    """The moving averages of weights start at zero, and their first update overwrites them."""

    # Freezing.
    propagates_only_changes: bool
    """Assigning `trainable` reaches each sublayer in turn, and only if the value changes."""
    orders_weights_by_trainable: bool
    """The order of `Model.weights` depends on which layers are frozen."""


_OF_KERAS_3 = Behavior(
    default_jit_compile="auto",
    checks_jit_support=True,
    compiles_foreign_weights=True,
    shares_train_function=False,
    reads_batch_before_step=True,
    builds_metrics_in_first_step=False,
    rate_log_key="learning_rate",
    reads_grain=True,
    calls_on_epoch_begin=True,
    reshuffles_after_callbacks=False,
    reads_from_initial_epoch=False,
    applies_scaled_gradients=True,
    works_with_horovod_optimizer=False,
    sgd_always_has_velocity=False,
    supports_norms_of_shards=True,
    ema_starts_at_zero=True,
    propagates_only_changes=True,
    orders_weights_by_trainable=False,
)
_OF_KERAS_2 = Behavior(
    default_jit_compile=False,
    checks_jit_support=False,
    compiles_foreign_weights=False,
    shares_train_function=True,
    reads_batch_before_step=False,
    builds_metrics_in_first_step=True,
    rate_log_key="lr",
    reads_grain=False,
    calls_on_epoch_begin=False,
    reshuffles_after_callbacks=True,
    reads_from_initial_epoch=True,
    applies_scaled_gradients=False,
    works_with_horovod_optimizer=True,
    sgd_always_has_velocity=True,
    supports_norms_of_shards=False,
    ema_starts_at_zero=False,
    propagates_only_changes=False,
    orders_weights_by_trainable=True,
)


def keras_behavior() -> Behavior:
    """Returns the `Behavior` of the Keras in use.

    If tfdist has not yet chosen between Keras 2 and Keras 3, this call makes the choice.
    """
    return _OF_KERAS_3 if KERAS_3 else _OF_KERAS_2


def keras_features() -> Features:
    """Returns the Keras in use as a feature in the table of `tfdist.compatibility`."""
    return {Feature.KERAS_2: not KERAS_3}
