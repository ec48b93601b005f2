"""Annealed gradient noise."""

import tensorflow as tf

from tfdist.arguments import check_number
from tfdist.callbacks._parts.control_callback import ControlCallback
from tfdist.errors import InvalidArgumentError
from tfdist.integration.optimizers.gradient_hook import (
    hook_gradients,
    owner_of_hook,
    retrace_train_step,
    unhook_gradients,
)


class GradientNoise(ControlCallback):
    """Adds annealed Gaussian noise to the all-reduced gradients, the same on every replica.

    ```
    g = g + N(0, sigma_t^2)        sigma_t^2 = eta / (1 + t)^gamma        t: the optimizer's updates
    ```

    `g` is a gradient, and `N(0, sigma_t^2)` is normal noise with that variance. The noise is added
    after clipping, once per update, so several replicas or accumulated batches give the same update
    as one device. It depends on the optimizer's iteration count, so a resumed run continues the
    sequence.

    Args:
        eta: The variance in the first update, 0 or more. Defaults to 0.01.
        gamma: The exponent of its decay, 0 or more. Defaults to 0.55.
        seed: An integer, the same on all ranks. Defaults to 0.

    Raises:
        ValueError: If a number is out of range; in `fit`, if two of these are given, or the
            optimizer is a legacy one.

    Example:
        >>> noise = GradientNoise(eta=1.0)
        >>> [round(noise.variance(t), 3) for t in (0, 1, 99)]
        [1.0, 0.683, 0.079]
        >>> history = model.fit(x, y, verbose=0, callbacks=[noise])

    Reference:
        Neelakantan et al. 2015, arXiv 1511.06807, section 3, equation 1. Sparse gradients become
        dense: every element gets noise.
    """

    uses_state_of_steps = True

    def __init__(self, eta: float = 0.01, gamma: float = 0.55, seed: int = 0) -> None:
        super().__init__()
        check_number("eta", eta, lambda e: e >= 0, "a variance, 0 or more")
        check_number("gamma", gamma, lambda g: g >= 0, "an exponent, 0 or more")
        check_number("seed", seed, lambda s: s == int(s), "an integer")
        self.eta = eta
        self.gamma = gamma
        self.seed = int(seed)

    def variance(self, step: float | tf.Tensor) -> float | tf.Tensor:
        """Returns the variance of the noise in update number `step`, counted from 0."""
        return self.eta / (1.0 + step) ** self.gamma

    def on_train_begin(self, logs: dict[str, float] | None = None) -> None:
        if owner_of_hook(self.model.optimizer) is self.params:
            raise InvalidArgumentError(
                "Pass `fit` only one GradientNoise.", duplicate=type(self).__name__
            )
        unhook_gradients(self.model.optimizer)  # of a fit that was interrupted
        hook_gradients(self.model.optimizer, self._noise, self.params)
        retrace_train_step(self.model)

    def on_train_end(self, logs: dict[str, float] | None = None) -> None:
        unhook_gradients(self.model.optimizer)
        self.model.train_function = None

    def on_fit_exit(self) -> None:
        """Removes the noise if `fit` raises."""
        if owner_of_hook(self.model.optimizer) is not None:
            GradientNoise.on_train_end(self)

    def _noise(self, index: int, gradient: tf.Tensor, step: tf.Tensor) -> tf.Tensor:
        key = tf.stack([tf.cast(self.seed * 2**20 + index, tf.int64), tf.cast(step, tf.int64)])
        sigma = tf.sqrt(self.variance(tf.cast(step, gradient.dtype)))
        return sigma * tf.random.stateless_normal(gradient.shape, key, dtype=gradient.dtype)
