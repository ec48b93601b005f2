"""The base classes of our optimizers."""

from __future__ import annotations

import abc
from collections.abc import Sequence

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.bases import OptimizerBase
from tfdist._compat.optimizers.slots import Slots
from tfdist._compat.variables import first_copy, unwrap
from tfdist.comm.tensors import Gradient
from tfdist.errors import InvalidArgumentError, UnsupportedError
from tfdist.step.components import Pairs


class Optimizer(Slots, OptimizerBase, abc.ABC):
    """A Keras optimizer, written once for Keras 2 and Keras 3.

    ```
    create_slots(variables)                        once, when the variables are known
    update(gradient, variable, learning_rate)      in each step, with the reduced gradient;
                                                   for each variable, on each device
    ```

    Args:
        learning_rate: A float, or a `LearningRateSchedule`.
        name: The optimizer's name.
        **kwargs: What every Keras optimizer takes, such as `clipnorm` and `use_ema`.

    Raises:
        InvalidArgumentError: If `learning_rate` is an integer, or negative.
        ArgumentTypeError: If this version of Keras lacks an argument.
    """

    def __init__(
        self,
        learning_rate: float | keras.optimizers.schedules.LearningRateSchedule,
        name: str,
        **kwargs: object,
    ) -> None:
        _check_rate(learning_rate)
        super().__init__(learning_rate=learning_rate, name=name, **kwargs)

    @abc.abstractmethod
    def create_slots(self, variables: Sequence[tf.Variable]) -> None:
        """Creates the optimizer state of each variable, by `add_slots`."""

    def update(self, gradient: Gradient, variable: tf.Variable, learning_rate: tf.Tensor) -> None:
        """Updates a variable on one device, given its reduced gradient."""
        raise NotImplementedError

    def build(self, variables: Sequence[tf.Variable]) -> None:
        if self._build_base(variables):
            self.create_slots(list(variables))

    def update_step(
        self, gradient: Gradient, variable: tf.Variable, learning_rate: tf.Tensor = None
    ) -> None:
        rate = self.learning_rate if learning_rate is None else learning_rate
        dtype = variable.dtype
        gradient = gradient if gradient.dtype == dtype else tf.cast(gradient, dtype)
        self.update(gradient, unwrap(variable), tf.cast(unwrap(rate), dtype))

    @property
    def has_decoupled_decay(self) -> bool:
        """Whether tensorflow-addons' `DecoupledWeightDecayExtension` is mixed in.

        If so, the extension applies `weight_decay`, and this optimizer must not apply it again.
        """
        return hasattr(self, "_do_use_weight_decay")

    def _set_hyper(self, name: str, value: object) -> None:
        setattr(self, f"_hyper_{name}", value)

    def _get_hyper(self, name: str, dtype: tf.DType) -> object:
        value = getattr(self, f"_hyper_{name}")
        if isinstance(value, keras.optimizers.schedules.LearningRateSchedule):
            return value
        return tf.cast(value() if callable(value) else value, dtype)


class LocalOptimizer(Optimizer):
    """An optimizer that receives all unreduced gradients at once, and reduces them itself."""

    wants_local = True

    @abc.abstractmethod
    def step(
        self,
        distribution: tf.distribute.Strategy,
        gradients: list[Gradient],
        variables: list[tf.Variable],
        learning_rate: tf.Tensor,
    ) -> None:
        """Updates all variables; called once, across replicas, with each replica's gradients."""

    def iterations_now(self) -> tf.Tensor:
        """Returns the number of steps before this one."""
        return first_copy(unwrap(self._iterations)).read_value()

    def aggregate_gradients(self, grads_and_vars: Pairs) -> Pairs:
        return grads_and_vars

    def _backend_update_step(
        self,
        grads: Sequence[Gradient],
        trainable_variables: Sequence[tf.Variable],
        learning_rate: tf.Tensor,
    ) -> None:
        variables = list(trainable_variables)

        def step(distribution: tf.distribute.Strategy, gradients: list[Gradient]) -> None:
            rate = self._rate_of_step(learning_rate)
            rate = distribution.experimental_local_results(unwrap(rate))[0]
            self.step(distribution, gradients, variables, tf.convert_to_tensor(rate))

        tf.distribute.get_replica_context().merge_call(step, args=(list(grads),))

    def _internal_apply_gradients(self, grads_and_vars: Pairs) -> tf.Variable:
        gradients, variables = zip(*grads_and_vars, strict=True)
        if self.use_ema and self.ema_overwrite_frequency:
            raise UnsupportedError(
                f"With Keras 2, {type(self).__name__} cannot overwrite weights with their "
                "average. Pass None: `fit` then overwrites them when it ends.",
                ema_overwrite_frequency=self.ema_overwrite_frequency,
            )
        self._backend_update_step(gradients, variables, None)
        if self.use_ema:
            self._update_model_variables_moving_average(variables)
        return self.iterations.assign_add(1)


def _check_rate(learning_rate: object) -> None:
    if isinstance(learning_rate, int):  # Keras would create a variable of that type
        raise InvalidArgumentError(
            "`learning_rate` must be a float or a LearningRateSchedule.",
            learning_rate=learning_rate,
        )
    if isinstance(learning_rate, float) and not learning_rate >= 0:
        raise InvalidArgumentError(
            "`learning_rate` must be 0 or more.", learning_rate=learning_rate
        )
