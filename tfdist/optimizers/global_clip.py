"""Clipping that sees the whole gradient."""

from typing import Any

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.applying import apply_reduced
from tfdist._compat.optimizers.capabilities import accumulates, check_optimizer, clips, scales_loss, wants_local
from tfdist.arguments import check_number
from tfdist.integration.optimizers.wrapper import Wrapper


@keras.saving.register_keras_serializable(package="tfdist")
class GlobalClip(Wrapper):
    """Clips the sum over all replicas, and leaves the rest to another optimizer.

    ```
    G = sum over replicas of g
    clipnorm c:           each variable's G  *=  min(1, c / |G|)
    global_clipnorm c:    all                *=  min(1, c / |all G together|)
    ```

    Keras 3 clips the gradient of each replica before the sum, which is another step than that of one device: of +10 and -9 with the
    norm 1 it makes +1 and -1, and their sum is 0, not 1.

    Args:
        optimizer: Any Keras optimizer that does not clip itself.
        clipnorm: The largest norm of one variable's gradient, above 0.
        global_clipnorm: The largest norm of all of them together, above 0. One of the two must be given.
        name: The optimizer's name. Defaults to `"GlobalClip"`.

    Raises:
        ValueError: If not exactly one norm is given, it is not above 0, or the optimizer clips, accumulates, sends less than the
            whole gradient, or scales the loss.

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
        self, optimizer: Any, *, clipnorm: float | None = None, global_clipnorm: float | None = None, name: str = "GlobalClip"
    ) -> None:
        if (clipnorm is None) == (global_clipnorm is None):
            raise ValueError(
                "Give `clipnorm` or `global_clipnorm`, and only one of them. Received: "
                f"clipnorm={clipnorm}, global_clipnorm={global_clipnorm}."
            )
        argument, norm = ("clipnorm", clipnorm) if global_clipnorm is None else ("global_clipnorm", global_clipnorm)
        check_number(argument, norm, lambda n: n > 0, "a number above 0")
        _check_inner(optimizer)
        super().__init__(optimizer, name)
        self._norms = (clipnorm, global_clipnorm)
        self.needs_all_gradients = global_clipnorm is not None

    def apply_reduced(self, sums: list[Any], variables: list[Any]) -> None:
        apply_reduced(self.inner_optimizer, clip(sums, *self._norms), variables)

    def get_config(self) -> dict[str, Any]:
        clipnorm, global_clipnorm = self._norms
        return {**super().get_config(), "clipnorm": clipnorm, "global_clipnorm": global_clipnorm}


def clip(gradients: list[Any], clipnorm: float | None, global_clipnorm: float | None) -> list[Any]:
    """Clips each gradient, or all together, or none."""
    if clipnorm is not None:
        return [tf.clip_by_norm(gradient, clipnorm) for gradient in gradients]
    return gradients if global_clipnorm is None else tf.clip_by_global_norm(gradients, global_clipnorm)[0]


def _check_inner(optimizer: Any) -> None:
    reasons = {
        "it clips already": clips(optimizer),
        "accumulation goes around: GradientAccumulation(GlobalClip(optimizer, ...), steps)": accumulates(optimizer),
        "it sums itself, and has a `clipnorm` of its own": wants_local(optimizer),
        "loss scaling goes around: LossScaleOptimizer(GlobalClip(optimizer, ...))": scales_loss(optimizer),
    }
    check_optimizer(optimizer, "GlobalClip", reasons)
