"""Gradient accumulation."""

from __future__ import annotations

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.applying import apply_local, apply_reduced
from tfdist._compat.optimizers.capabilities import accumulates, check_optimizer, scales_loss
from tfdist._compat.variables import read_number
from tfdist.arguments import check_number
from tfdist.comm.tensors import Gradient
from tfdist.errors import UnsupportedError
from tfdist.integration.optimizers.accumulation import accumulate, accumulates_reduced
from tfdist.integration.optimizers.reduction import all_reduce_gradients
from tfdist.integration.optimizers.wrapper import Wrapper


@keras.saving.register_keras_serializable(package="tfdist")
class GradientAccumulation(Wrapper):
    """Accumulates the gradients of several batches, and has another optimizer apply their mean.

    ```
    each batch:            a = a + g           on each replica, without communication
    each n-th batch:       step with a / n     all-reduced by the inner optimizer
                           a = 0
    ```

    Batches left over at the end of an epoch count towards the first update of the next epoch. A
    partial batch counts as much as a full one. A NaN or infinity stays in `a` only until the next
    update, and inside a `LossScaleOptimizer` it is not added at all. A model that is saved after an
    epoch holds the gradients that all replicas have accumulated. An elastic job all-reduces every
    batch, so that no gradient is lost when a rank fails.

    Args:
        optimizer: Any Keras optimizer. It and its learning rate schedule count updates, not
            batches.
        steps: n, the number of batches per update, 1 or more.
        name: The optimizer's name. Defaults to `"GradientAccumulation"`.

    Attributes:
        steps: A variable: `optimizer.steps.assign(8)` between two epochs raises the global batch
            size without retracing, as `tfdist.callbacks.BatchSizeRamp` does.
        first_steps: The initial value of `steps`.

    Raises:
        ValueError: If `steps` is not a positive integer, or the optimizer already accumulates or
            scales the loss.

    Example:
        >>> w = tf.Variable(0.0)
        >>> optimizer = GradientAccumulation(keras.optimizers.SGD(1.0), steps=2)
        >>> for gradient in (1.0, 3.0, 8.0):
        ...     _ = optimizer.apply_gradients([(tf.constant(gradient), w)])
        >>> float(w.numpy())
        -2.0
    """

    wants_local = True
    accumulates = True

    def __init__(
        self, optimizer: keras.optimizers.Optimizer, steps: int, name: str = "GradientAccumulation"
    ) -> None:
        check_number(
            "steps", steps, lambda n: isinstance(n, int) and n >= 1, "an integer of 1 or more"
        )
        reasons = {
            "it accumulates already": accumulates(optimizer),
            "put loss scaling outside, as in LossScaleOptimizer(GradientAccumulation(optimizer, "
            "steps))": scales_loss(optimizer),
        }
        check_optimizer(optimizer, "GradientAccumulation", reasons)
        super().__init__(optimizer, name)
        self.first_steps = steps
        self.steps = self.add_number(steps, "steps")
        self._batch = self.add_number(0, "batch")

    def create_variables(self, variables: list[tf.Variable]) -> None:
        self.add_slots(variables, "accumulated")

    def apply_local(self, gradients: list[Gradient], variables: list[tf.Variable]) -> None:
        reduces = accumulates_reduced(self, tf.distribute.get_strategy())
        if reduces:
            gradients = all_reduce_gradients(gradients, variables)

        def apply_means(means: list[Gradient], are_reduced: bool) -> None:
            apply = apply_reduced if are_reduced else apply_local
            apply(self.inner_optimizer, means, variables)

        accumulate(
            gradients,
            variables,
            [self.slot("accumulated", variable) for variable in variables],
            self._next_batch,
            apply_means,
            are_reduced=reduces,
        )

    def _next_batch(self) -> tuple[tf.Tensor, tf.Tensor]:
        batch = tf.identity(self._batch) + 1
        is_last = batch >= tf.identity(self.steps)
        self._batch.assign(tf.where(is_last, tf.zeros_like(batch), batch))
        return is_last, batch

    def batches_of_update(self) -> tuple[int, int]:
        """Returns the number of batches accumulated so far, and the number per update."""
        return int(read_number(self._batch)), int(read_number(self.steps))

    def apply_reduced(self, reduced: list[Gradient], variables: list[tf.Variable]) -> None:
        raise UnsupportedError(
            "`GradientAccumulation` needs the gradients of each replica, before the all-reduce: "
            "make it the outer wrapper."
        )

    def get_config(self) -> dict[str, object]:
        return {**super().get_config(), "steps": self.first_steps}
