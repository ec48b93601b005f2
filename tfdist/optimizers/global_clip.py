"""Gradient clipping after the all-reduce."""

from __future__ import annotations

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.applying import apply_reduced
from tfdist._compat.optimizers.capabilities import (
    accumulates,
    check_optimizer,
    clips,
    scales_loss,
    wants_local,
)
from tfdist.arguments import check_number
from tfdist.comm.tensors import Gradient
from tfdist.errors import InvalidArgumentError
from tfdist.integration.optimizers.reduction import Clipped, reduce_for_clipping
from tfdist.integration.optimizers.wrapper import Wrapper
from tfdist.step.runner import runner_of


@keras.saving.register_keras_serializable(package="tfdist")
class GlobalClip(Wrapper):
    """Clips gradients by norm after the all-reduce, and passes them to another optimizer.

    ```
    G = sum over replicas of g
    clipnorm c:           each variable's G  *=  min(1, c / |G|)
    global_clipnorm c:    all                *=  min(1, c / |all G together|)
    ```

    Keras 3 clips each replica's gradient before the all-reduce, which differs from training on one
    device: with a norm of 1, +10 and -9 become +1 and -1, whose sum is 0 instead of 1.

    Args:
        optimizer: Any Keras optimizer that does no clipping of its own.
        clipnorm: The maximum norm of each variable's gradient, above 0.
        global_clipnorm: The maximum norm of all gradients together, above 0. Pass exactly one of
            the two.
        name: The optimizer's name. Defaults to `"GlobalClip"`.

    Raises:
        ValueError: Unless exactly one positive norm is given; or if the optimizer clips,
            accumulates, sparsifies or scales the loss.

    Example:
        >>> w = tf.Variable([0.0, 0.0])
        >>> clipped = GlobalClip(keras.optimizers.SGD(1.0), global_clipnorm=2.5)
        >>> _ = clipped.apply_gradients([(tf.constant([3.0, 4.0]), w)])
        >>> w.numpy().tolist()
        [-1.5, -2.0]

    Reference:
        Pascanu, Mikolov and Bengio 2013, arXiv 1211.5063, algorithm 1.
    """

    def __init__(
        self,
        optimizer: keras.optimizers.Optimizer,
        *,
        clipnorm: float | None = None,
        global_clipnorm: float | None = None,
        name: str = "GlobalClip",
    ) -> None:
        if (clipnorm is None) == (global_clipnorm is None):
            raise InvalidArgumentError(
                "Pass exactly one of `clipnorm` and `global_clipnorm`.",
                clipnorm=clipnorm,
                global_clipnorm=global_clipnorm,
            )
        if global_clipnorm is None:
            check_number("clipnorm", clipnorm, lambda n: n > 0, "a number above 0")
        else:
            check_number("global_clipnorm", global_clipnorm, lambda n: n > 0, "a number above 0")
        reasons = {
            "it clips already": clips(optimizer),
            "put accumulation outside, as in GradientAccumulation(GlobalClip(optimizer, ...), "
            "steps)": accumulates(optimizer),
            "it reduces gradients itself, and has a `clipnorm` of its own": wants_local(optimizer),
            "put loss scaling outside, as in "
            "LossScaleOptimizer(GlobalClip(optimizer, ...))": scales_loss(optimizer),
        }
        check_optimizer(optimizer, "GlobalClip", reasons)
        super().__init__(optimizer, name)
        self._norms = (clipnorm, global_clipnorm)
        self.needs_all_gradients = global_clipnorm is not None

    def apply_local(self, gradients: list[Gradient], variables: list[tf.Variable]) -> None:
        reduced = reduce_for_clipping(
            self.inner_optimizer, gradients, variables, lambda shards: clip(shards, *self._norms)
        )
        if isinstance(reduced, Clipped):
            apply_reduced(self.inner_optimizer, reduced, variables)
        else:
            self.apply_reduced(reduced, variables)

    def apply_reduced(self, reduced: list[Gradient], variables: list[tf.Variable]) -> None:
        apply_reduced(self.inner_optimizer, clip(reduced, *self._norms), variables)

    def get_config(self) -> dict[str, object]:
        clipnorm, global_clipnorm = self._norms
        return {**super().get_config(), "clipnorm": clipnorm, "global_clipnorm": global_clipnorm}


def clip(
    gradients: list[Gradient], clipnorm: float | None, global_clipnorm: float | None
) -> list[Gradient]:
    """Clips each gradient to `clipnorm`, or all gradients together to `global_clipnorm`.

    If both limits are None, the gradients are returned unchanged.
    """
    if clipnorm is not None:
        return [tf.clip_by_norm(gradient, clipnorm) for gradient in gradients]
    if global_clipnorm is None:
        return gradients
    stage = runner_of(tf.distribute.get_strategy()).stage
    if stage is None:
        return tf.clip_by_global_norm(gradients, global_clipnorm)[0]
    return stage.clip(gradients, global_clipnorm)
