"""What optimizers of ours derive from."""

import abc
from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tfdist._compat.keras_version import keras, KERAS_3
from tfdist._compat.optimizers.slots import Slots
from tfdist._compat.variables import first_copy, unwrap

_ONLY_KERAS_3 = ("loss_scale_factor", "gradient_accumulation_steps")


class Optimizer(Slots, keras.optimizers.Optimizer, abc.ABC):
    """A Keras optimizer, written once for Keras 2 and Keras 3.

    ```
    create_slots(variables)                        once, when the variables are known
    update(gradient, variable, learning_rate)      in each step, with the sum over replicas; for each variable, on each device
    ```

    Args:
        learning_rate: A float, or a `LearningRateSchedule`.
        name: The optimizer's name.
        **kwargs: What every Keras optimizer takes, such as `clipnorm` and `use_ema`.

    Raises:
        ValueError: If `learning_rate` is a number that is no float, or negative.
        TypeError: If an argument is one that this Keras does not have.
    """

    def __init__(self, learning_rate: Any, name: str, **kwargs: Any) -> None:
        _check_rate(learning_rate)
        if KERAS_3:
            super().__init__(learning_rate=learning_rate, name=name, **kwargs)
            return
        for argument in _ONLY_KERAS_3:
            if kwargs.pop(argument, None) is not None:
                raise TypeError(
                    f"Keras 2 has no `{argument}`; use tfdist.optimizers.GradientAccumulation({name}(...), steps) or "
                    f"tfdist.mixed_precision.LossScaleOptimizer({name}(...)). Received: {argument}."
                )
        super().__init__(name=name, **kwargs)
        self._learning_rate = self._build_learning_rate(learning_rate)

    @abc.abstractmethod
    def create_slots(self, variables: Sequence[Any]) -> None:
        """Makes what is kept of each variable, by `add_slots`."""

    def update(self, gradient: Any, variable: tf.Variable, learning_rate: Any) -> None:
        """Changes a variable on one device, given the sum over all replicas: a tensor, or `IndexedSlices`."""
        raise NotImplementedError

    def build(self, variables: Any) -> None:
        # Keras's own flag: a name that differs between the two.
        flag = "built" if KERAS_3 else "_built"
        is_new = not getattr(self, flag, False)
        if is_new or not KERAS_3:
            super().build(variables)
        if is_new:
            setattr(self, flag, True)
            self.create_slots(list(variables))

    def update_step(self, gradient: Any, variable: Any, learning_rate: Any = None) -> None:
        rate = self.learning_rate if learning_rate is None else learning_rate
        dtype = variable.dtype
        gradient = gradient if gradient.dtype == dtype else tf.cast(gradient, dtype)
        self.update(gradient, unwrap(variable), tf.cast(unwrap(rate), dtype))

    def get_config(self) -> dict[str, Any]:
        config: dict[str, Any] = super().get_config()
        if not KERAS_3:
            rate = self._serialize_hyperparameter(self._learning_rate)
            config["learning_rate"] = rate if isinstance(rate, dict) else float(rate)
        return config

    # What `tfa.optimizers.extend_with_decoupled_weight_decay` asks of an optimizer: methods of Keras's legacy ones ----

    @property
    def decays_apart(self) -> bool:
        """Whether this optimizer is extended, so that `weight_decay` is the extension's."""
        return hasattr(self, "_do_use_weight_decay")

    def _set_hyper(self, name: str, value: Any) -> None:
        setattr(self, f"_hyper_{name}", value)

    def _get_hyper(self, name: str, dtype: tf.DType) -> Any:
        value = getattr(self, f"_hyper_{name}")
        if isinstance(value, keras.optimizers.schedules.LearningRateSchedule):
            return value
        return tf.cast(value() if callable(value) else value, dtype)

    if not KERAS_3:

        def _serialize_hyperparameter(self: Any, hyperparameter: Any) -> Any:
            value = getattr(self, f"_hyper_{hyperparameter}") if isinstance(hyperparameter, str) else hyperparameter
            return super()._serialize_hyperparameter(value)

        def minimize(self: Any, loss: Any, var_list: Any, grad_loss: Any = None, name: Any = None, tape: Any = None) -> Any:
            if grad_loss is not None:
                raise TypeError("Keras 2.15 has no `grad_loss`; multiply the loss by it instead. Received: grad_loss.")
            return super().minimize(loss, var_list, tape=tape)

        def _apply_weight_decay(self: Any, variables: Any) -> None:
            super()._apply_weight_decay(variables)
            if self.decays_apart:
                # The extension's own way is to decay each device's copy, which its list of variables does not know.
                decayed = [variable for variable in variables if self._do_use_weight_decay(variable)]
                tf.distribute.get_replica_context().merge_call(self._decay_apart, args=(decayed,))

        def _decay_apart(self: Any, distribution: Any, variables: Any) -> None:
            def decay(variable: tf.Variable) -> None:
                variable.assign_sub(self._decayed_wd(variable.dtype) * variable)

            for variable in variables:
                distribution.extended.update(variable, decay, group=False)


class LocalOptimizer(Optimizer):
    """An optimizer that is given what each replica computed, all gradients at once, and sums them itself."""

    wants_local = True

    @abc.abstractmethod
    def step(self, distribution: Any, gradients: list[Any], variables: list[Any], learning_rate: Any) -> None:
        """Changes all variables; called once, outside of the replicas, with what each replica computed for each variable."""

    def iterations_now(self) -> Any:
        """The number of steps before this one."""
        return first_copy(unwrap(self._iterations)).read_value()

    def aggregate_gradients(self, grads_and_vars: Any) -> Any:
        return grads_and_vars

    def _backend_update_step(self, grads: Any, trainable_variables: Any, learning_rate: Any) -> None:
        variables = list(trainable_variables)

        def step(distribution: Any, gradients: list[Any]) -> None:
            rate = learning_rate if KERAS_3 else self.learning_rate
            rate = distribution.experimental_local_results(unwrap(rate))[0]
            self.step(distribution, gradients, variables, tf.convert_to_tensor(rate))

        tf.distribute.get_replica_context().merge_call(step, args=(list(grads),))

    def _internal_apply_gradients(self, grads_and_vars: Any) -> Any:
        gradients, variables = zip(*grads_and_vars, strict=True)
        if self.use_ema and self.ema_overwrite_frequency:
            raise ValueError(
                f"With Keras 2, {type(self).__name__} cannot overwrite weights with their average: use None, by which fit does so "
                f"at its end. Received: ema_overwrite_frequency={self.ema_overwrite_frequency}."
            )
        self._backend_update_step(gradients, variables, None)
        if self.use_ema:
            self._update_model_variables_moving_average(variables)
        return self.iterations.assign_add(1)


def _check_rate(learning_rate: Any) -> None:
    if isinstance(learning_rate, bool | int):
        raise ValueError(
            "`learning_rate` must be a float or a LearningRateSchedule, since Keras makes a variable of its type. Received: "
            f"learning_rate={learning_rate!r}."
        )
    if isinstance(learning_rate, float) and not learning_rate >= 0:
        raise ValueError(
            f"`learning_rate` must be 0 or more: a step goes against the gradient. Received: learning_rate={learning_rate}."
        )
