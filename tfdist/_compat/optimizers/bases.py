"""Base classes that give the optimizers of Keras 2 the interface that they have in Keras 3.

Importing this module chooses the Keras package.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3, keras_module
from tfdist._compat.variables import unwrap
from tfdist.errors import ArgumentTypeError

_ONLY_KERAS_3 = ("loss_scale_factor", "gradient_accumulation_steps")

KerasLossScaleOptimizer: Any
if KERAS_3:
    KerasLossScaleOptimizer = keras.optimizers.LossScaleOptimizer
else:
    KerasLossScaleOptimizer = keras_module(
        "src.mixed_precision.loss_scale_optimizer"
    ).LossScaleOptimizerV3


class _Keras3Optimizer(keras.optimizers.Optimizer):
    def _build_base(self, variables: Sequence[tf.Variable]) -> bool:
        """Builds Keras's part of the optimizer, and returns whether this is the first call."""
        if self.built:
            return False
        super().build(variables)
        return True

    def _rate_of_step(self, given: tf.Tensor) -> tf.Tensor:
        return given


class _Keras2Optimizer(keras.optimizers.Optimizer):
    def __init__(self, learning_rate: object, name: str, **kwargs: object) -> None:
        for argument in _ONLY_KERAS_3:
            if kwargs.pop(argument, None) is not None:
                raise ArgumentTypeError(
                    f"Keras 2 has no `{argument}`; use "
                    f"tfdist.optimizers.GradientAccumulation({name}(...), steps) or "
                    f"tfdist.mixed_precision.LossScaleOptimizer({name}(...)).",
                    argument=argument,
                )
        super().__init__(name=name, **kwargs)
        self._learning_rate = self._build_learning_rate(learning_rate)

    def _build_base(self, variables: Sequence[tf.Variable]) -> bool:
        # Keras 2 calls `build` before every update.
        is_new = not getattr(self, "_built", False)
        super().build(variables)
        self._built = True
        return is_new

    def _rate_of_step(self, given: None) -> tf.Tensor:
        return self.learning_rate

    def get_config(self) -> dict[str, object]:
        config: dict[str, object] = super().get_config()
        rate = self._serialize_hyperparameter(self._learning_rate)
        config["learning_rate"] = rate if isinstance(rate, dict) else float(rate)
        return config

    # The rest serves tensorflow-addons' `DecoupledWeightDecayExtension`, which was written for the
    # legacy optimizers.

    def _serialize_hyperparameter(self, hyperparameter: object) -> float | dict[str, object]:
        if isinstance(hyperparameter, str):
            hyperparameter = getattr(self, f"_hyper_{hyperparameter}")
        return super()._serialize_hyperparameter(hyperparameter)

    def minimize(
        self,
        loss: tf.Tensor,
        var_list: Sequence[tf.Variable],
        grad_loss: tf.Tensor = None,
        name: str | None = None,
        tape: tf.GradientTape = None,
    ) -> object:
        if grad_loss is not None:
            raise ArgumentTypeError(
                "Keras 2.15 has no `grad_loss`; multiply the loss by it instead.",
                grad_loss=grad_loss,
            )
        return super().minimize(loss, var_list, tape=tape)

    def _apply_weight_decay(self, variables: Sequence[tf.Variable]) -> None:
        super()._apply_weight_decay(variables)
        if self.has_decoupled_decay:
            # The extension would decay each device's copy, which is not in its list of variables.
            decayed = [variable for variable in variables if self._do_use_weight_decay(variable)]
            tf.distribute.get_replica_context().merge_call(
                self._apply_decoupled_decay, args=(decayed,)
            )

    def _apply_decoupled_decay(
        self, distribution: tf.distribute.Strategy, variables: Sequence[tf.Variable]
    ) -> None:
        def decay(variable: tf.Variable) -> None:
            variable.assign_sub(self._decayed_wd(variable.dtype) * variable)

        for variable in variables:
            distribution.extended.update(variable, decay, group=False)


class _Keras3Wrapper(keras.optimizers.Optimizer):
    def __init__(self, name: str) -> None:
        super().__init__(learning_rate=0.0, name=name)

    def _build_base(self, variables: Sequence[tf.Variable]) -> None:
        super().build(variables)

    def scale_loss(self, loss: tf.Tensor) -> tf.Tensor:
        return self.inner_optimizer.scale_loss(loss)

    @property
    def variables(self) -> list[tf.Variable]:
        return [*self._variables, *self.inner_optimizer.variables]


class _Keras2Wrapper(keras.optimizers.Optimizer):
    def __init__(self, name: str) -> None:
        super().__init__(name=name, jit_compile=False)

    def _build_base(self, variables: Sequence[tf.Variable]) -> None:
        self._build_index_dict(variables)

    @property
    def variables(self) -> list[tf.Variable]:
        inner = self.inner_optimizer.variables  # a method of a legacy optimizer
        return _CallableList([*self._variables, *(inner() if callable(inner) else inner)])


class _CallableList(list[tf.Variable]):
    def __call__(self) -> _CallableList:
        return self


OptimizerBase: Any = _Keras3Optimizer if KERAS_3 else _Keras2Optimizer
WrapperBase: Any = _Keras3Wrapper if KERAS_3 else _Keras2Wrapper


def loss_scale_of(optimizer: keras.optimizers.Optimizer) -> tf.Variable:
    """Returns the scale of a `KerasLossScaleOptimizer`."""
    if KERAS_3:
        return unwrap(optimizer.dynamic_scale)
    return optimizer._loss_scale._current_loss_scale


def good_steps_of(optimizer: keras.optimizers.Optimizer) -> tf.Variable:
    """Returns the variable that counts the steps since an optimizer's loss scale last changed."""
    return unwrap(optimizer.step_counter) if KERAS_3 else optimizer._loss_scale._counter
