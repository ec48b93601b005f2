"""A weighted average of the updates of two optimizers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.applying import apply_reduced, build, deserialize
from tfdist._compat.optimizers.capabilities import (
    accumulates,
    check_optimizer,
    scales_loss,
    wants_local,
)
from tfdist._compat.optimizers.interception import check_wrappable
from tfdist._compat.optimizers.learning_rate import rate_variable
from tfdist._compat.variables import unwrap
from tfdist.comm.tensors import Gradient
from tfdist.errors import InvalidArgumentError
from tfdist.integration.optimizers.wrapper import Wrapper


@keras.saving.register_keras_serializable(package="tfdist")
class Blend(Wrapper):
    """An interpolation of two optimizers' updates, to switch gradually from one to the other.

    ```
    w = (1 - a) * A(w, G) + a * B(w, G)
    G = sum over replicas of g

    a: second_share    A, B: the weights after a step of the first and the second optimizer
    ```

    Both optimizers receive every gradient, so B's moment estimates are up to date when its share
    rises. Each step costs both updates. With `a = 0` the result is bitwise that of A, and with
    `a = 1` that of B. `tfdist.callbacks.OptimizerHandover` raises `a` over an interval.

    Args:
        first: A, any Keras optimizer whose learning rate is a number. Its rate is the learning rate
            of the blend.
        second: B, also with a number as its learning rate. The ratio of B's rate to A's rate stays
            as it was at the start, so that learning rate callbacks affect both optimizers.
        name: The optimizer's name. Defaults to `"Blend"`.

    Attributes:
        second_share: a, a variable; initially 0.

    Raises:
        ValueError: If an optimizer has a schedule or a rate of 0, accumulates, scales the loss,
            sparsifies gradients, or uses EMA.

    Example:
        >>> w = tf.Variable(1.0)
        >>> blend = Blend(keras.optimizers.SGD(0.5), keras.optimizers.SGD(0.1))
        >>> _ = blend.second_share.assign(0.25)
        >>> _ = blend.apply_gradients([(tf.constant(1.0), w)])
        >>> round(float(w.numpy()), 3)
        0.6

    Reference:
        Akiba, Suzuki and Fukuda 2017, arXiv 1711.04325, section 3.1; there RMSprop and SGD share a
        velocity: see `RMSpropToSGD`.
    """

    def __init__(
        self,
        first: keras.optimizers.Optimizer,
        second: keras.optimizers.Optimizer,
        name: str = "Blend",
    ) -> None:
        for optimizer in (first, second):
            check_wrappable(optimizer)
            reasons = {
                "put accumulation outside, as in GradientAccumulation(Blend(first, second), "
                "steps)": accumulates(optimizer),
                "put loss scaling outside, as in "
                "LossScaleOptimizer(Blend(first, second))": scales_loss(optimizer),
                "it reduces gradients itself": wants_local(optimizer),
                "`use_ema` would average its own updates, not the blended ones": bool(
                    getattr(optimizer, "use_ema", False)
                ),
            }
            check_optimizer(optimizer, "Blend", reasons)
        super().__init__(first, name)
        self.second_optimizer = second
        self.second_share = self.add_number(0.0, "second_share")
        rates = [float(rate_variable(optimizer).numpy()) for optimizer in (first, second)]
        if not rates[0] > 0:
            raise InvalidArgumentError(
                "The learning rate of `first` must be above 0: that of `second` is a multiple of "
                "it.",
                learning_rate=rates[0],
            )
        self._ratio = rates[1] / rates[0]

    def create_variables(self, variables: list[tf.Variable]) -> None:
        build(self.second_optimizer, variables)

    def apply_reduced(self, reduced: list[Gradient], variables: list[tf.Variable]) -> None:
        share = tf.identity(unwrap(self.second_share))
        before = _values(variables)
        apply_reduced(self.inner_optimizer, reduced, variables)
        after_first = _values(variables)
        _assign(variables, before, self._set_second_rate)
        apply_reduced(self.second_optimizer, reduced, variables)
        _assign(
            variables,
            [_mix(*pair, share) for pair in zip(after_first, _values(variables), strict=True)],
        )

    @property
    def variables(self) -> list[tf.Variable]:
        own = super().variables
        second = self.second_optimizer.variables
        return type(own)([*own, *(second() if callable(second) else second)])

    def get_config(self) -> dict[str, object]:
        # A callback may have changed the first optimizer's rate since the last step.
        return {
            **super().get_config(),
            "second": keras.optimizers.serialize(self.second_optimizer),
            "ratio": self._ratio,
        }

    @classmethod
    def from_config(
        cls, config: dict[str, Any], custom_objects: dict[str, object] | None = None
    ) -> Blend:
        first = deserialize(config["optimizer"], custom_objects)
        second = deserialize(config["second"], custom_objects)
        blend = cls(first, second, config["name"])
        blend._ratio = config.get("ratio", blend._ratio)
        return blend

    def exclude_from_weight_decay(self, *args: object, **kwargs: object) -> None:
        for optimizer in (self.inner_optimizer, self.second_optimizer):
            optimizer.exclude_from_weight_decay(*args, **kwargs)

    def _set_second_rate(self) -> None:
        first = rate_variable(self.inner_optimizer)
        second = rate_variable(self.second_optimizer)
        second.assign(first.read_value() * self._ratio)


def _values(variables: list[tf.Variable]) -> list[tf.Tensor]:
    return [tf.identity(unwrap(variable)) for variable in variables]


def _mix(first: tf.Tensor, second: tf.Tensor, share: tf.Tensor) -> tf.Tensor:
    share = tf.cast(share, first.dtype)
    # The result of an optimizer whose share is 0 may be infinite.
    return tf.where(
        share <= 0, first, tf.where(share >= 1, second, (1 - share) * first + share * second)
    )


def _assign(
    variables: list[tf.Variable], values: list[tf.Tensor], then: Callable[[], None] = lambda: None
) -> None:
    def assign(distribution: tf.distribute.Strategy, values: list[tf.Tensor]) -> None:
        for variable, value in zip(variables, values, strict=True):
            distribution.extended.update(
                unwrap(variable), lambda v, x: v.assign(x), args=(value,), group=False
            )
        then()

    tf.distribute.get_replica_context().merge_call(assign, args=(values,))
