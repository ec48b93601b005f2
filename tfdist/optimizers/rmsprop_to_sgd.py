"""RMSprop warm-up with a transition to momentum SGD."""

from __future__ import annotations

from collections.abc import Sequence

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import unwrap
from tfdist.arguments import check_number
from tfdist.comm.tensors import Gradient
from tfdist.integration.optimizers.optimizer import Optimizer


@keras.saving.register_keras_serializable(package="tfdist")
class RMSpropToSGD(Optimizer):
    """A gradual transition from RMSprop to momentum SGD.

    RMSprop is stable early in large-batch training, and SGD converges better.

    ```
    m = mu_2 * m + (1 - mu_2) * g^2
    D = mu_1 * D - a * g
    R = mu_1 * R - (1 - a) * eta_RMS / (sqrt(m) + epsilon) * g
    w = w + eta * D + R                                             w, where eta is 0

    a: sgd_share    eta: learning_rate    eta_RMS: rmsprop_rate    mu_1: momentum    mu_2: rho
    ```

    `tfdist.callbacks.OptimizerHandover` raises `a` from 0 to 1 during training. With `a = 1` it is
    momentum SGD.

    Args:
        learning_rate: eta, the learning rate of SGD; a float, or a `LearningRateSchedule`.
        momentum: mu_1, in [0, 1). Defaults to 0.9.
        rmsprop_rate: eta_RMS, the learning rate of RMSprop, above 0; independent of
            `learning_rate`. Defaults to 3e-4.
        rho: mu_2, in [0, 1). Defaults to 0.99.
        epsilon: Above 0. Defaults to 1e-8.
        name: The optimizer's name. Defaults to `"RMSpropToSGD"`.
        **kwargs: Arguments of every Keras optimizer.

    Attributes:
        sgd_share: a, a variable; initially 0.

    Raises:
        InvalidArgumentError: If an argument is out of range.

    Example:
        >>> w = tf.Variable([1.0])
        >>> optimizer = RMSpropToSGD(0.5, momentum=0.0)
        >>> _ = optimizer.sgd_share.assign(1.0)
        >>> _ = optimizer.apply_gradients([(tf.constant([1.0]), w)])
        >>> w.numpy().tolist()
        [0.5]

    Reference:
        Akiba, Suzuki and Fukuda 2017, arXiv 1711.04325, section 3.1, equations 1 to 3, and its
        defaults. The paper has one velocity, D + R / eta. That is equivalent for a constant eta,
        but would amplify RMSprop's part when eta rises, as at a restart of `CosineAnnealing`.
        Sparse gradients are made dense: m decays in every step, even for unused embeddings.
    """

    # 0.1.0 saved D + R / eta as the velocity. With that as D, and R = 0, the next steps are the
    # same.
    slots_since_1_0 = ("rmsprop_velocity",)

    def __init__(
        self,
        learning_rate: float | keras.optimizers.schedules.LearningRateSchedule = 0.1,
        momentum: float = 0.9,
        rmsprop_rate: float = 3e-4,
        rho: float = 0.99,
        epsilon: float = 1e-8,
        name: str = "RMSpropToSGD",
        **kwargs: object,
    ) -> None:
        check_number("momentum", momentum, lambda m: 0 <= m < 1, "a number in [0, 1)")
        check_number("rmsprop_rate", rmsprop_rate, lambda r: r > 0, "a number above 0")
        check_number("rho", rho, lambda r: 0 <= r < 1, "a number in [0, 1)")
        check_number("epsilon", epsilon, lambda e: e > 0, "a number above 0")
        super().__init__(learning_rate, name, **kwargs)
        self.momentum = momentum
        self.rmsprop_rate = rmsprop_rate
        self.rho = rho
        self.epsilon = epsilon
        self.sgd_share = self.add_number(0.0, "sgd_share")

    def create_slots(self, variables: Sequence[tf.Variable]) -> None:
        self.add_slots(variables, "mean_square")
        self.add_slots(variables, "velocity")
        self.add_slots(variables, "rmsprop_velocity")

    def update(self, gradient: Gradient, variable: tf.Variable, learning_rate: tf.Tensor) -> None:
        gradient = tf.convert_to_tensor(gradient)
        dtype = variable.dtype
        mean_square = self.slot("mean_square", variable)
        velocities = [self.slot("velocity", variable), self.slot("rmsprop_velocity", variable)]

        mean_square.assign(self.rho * mean_square + (1 - self.rho) * tf.square(gradient))
        share = tf.cast(unwrap(self.sgd_share), dtype)
        adapted = tf.cast(self.rmsprop_rate, dtype) / (
            tf.sqrt(mean_square) + tf.cast(self.epsilon, dtype)
        )
        for velocity, rate in zip(velocities, (share, (1 - share) * adapted), strict=True):
            velocity.assign(self.momentum * velocity - rate * gradient)
        by_sgd, by_rmsprop = velocities
        variable.assign_add(tf.where(learning_rate > 0, learning_rate * by_sgd + by_rmsprop, 0))

    def get_config(self) -> dict[str, object]:
        return {
            **super().get_config(),
            "momentum": self.momentum,
            "rmsprop_rate": self.rmsprop_rate,
            "rho": self.rho,
            "epsilon": self.epsilon,
        }
