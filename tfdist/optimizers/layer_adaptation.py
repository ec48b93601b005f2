"""The trust ratios and weight decay of LARS, which `LARS` and `DGC` share."""

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import NoReturn

import tensorflow as tf

from tfdist.arguments import check_number
from tfdist.errors import InvalidArgumentError, UnsupportedError

# Biases and normalization parameters: small variables whose norms say nothing about a layer.
_DEFAULT_EXCLUDED = (r"(^|/|_)(bias|gamma|beta|scale)$",)


class LayerAdaptation:
    """An optimizer mixin with the settings of `LARS`, and its rule for one variable."""

    momentum: float
    nesterov: bool

    def _set_adaptation(
        self,
        weight_decay: float,
        trust_coefficient: float | None,
        epsilon: float,
        exclude_from_layer_adaptation: Sequence[str] | None,
        weight_decay_multipliers: Mapping[str, float] | None,
    ) -> None:
        check_number("weight_decay", weight_decay, lambda d: d >= 0, "a number of 0 or more")
        check_number("epsilon", epsilon, lambda e: e >= 0, "a number of 0 or more")
        if trust_coefficient is not None:
            check_number(
                "trust_coefficient",
                trust_coefficient,
                lambda t: t > 0,
                "a number above 0, or None for plain momentum",
            )
        _check_patterns("exclude_from_layer_adaptation", exclude_from_layer_adaptation)
        multipliers = dict(weight_decay_multipliers or {})
        _check_patterns("weight_decay_multipliers", multipliers)
        for pattern, number in multipliers.items():
            check_number(
                f"weight_decay_multipliers[{pattern!r}]",
                number,
                lambda n: n >= 0,
                "a number of 0 or more",
            )
        self.trust_coefficient = trust_coefficient
        self.epsilon = epsilon
        excluded = exclude_from_layer_adaptation
        self.exclude_from_layer_adaptation = None if excluded is None else tuple(excluded)
        self.weight_decay_multipliers = multipliers
        self._decay = float(weight_decay)

    def _adaptation_config(self) -> dict[str, object]:
        excluded = self.exclude_from_layer_adaptation
        return {
            "trust_coefficient": self.trust_coefficient,
            "epsilon": self.epsilon,
            "weight_decay": self._decay,
            "exclude_from_layer_adaptation": None if excluded is None else list(excluded),
            "weight_decay_multipliers": dict(self.weight_decay_multipliers),
        }

    def _rule(self, path: str) -> tuple[bool, float]:
        """Returns a pair: whether the variable gets a trust ratio, and its weight decay."""
        patterns = self.exclude_from_layer_adaptation
        if patterns is None:
            patterns = _DEFAULT_EXCLUDED
        excluded = any(re.search(pattern, path) for pattern in patterns)
        is_adapted = self.trust_coefficient is not None and not excluded

        multipliers = (
            number
            for pattern, number in self.weight_decay_multipliers.items()
            if re.search(pattern, path)
        )
        multiplier = next(multipliers, 0.0 if excluded else 1.0)
        return is_adapted, self._decay * multiplier

    def _trust_ratio(self, weights: tf.Variable, gradient: tf.Tensor, decay: float) -> tf.Tensor:
        """Computes the trust ratio, by which LARS multiplies a variable's learning rate.

        The result has the dtype of `weights`. Only the norm of `gradient` is used, so any tensor
        with that norm will do.
        """
        return tf.cast(self._ratio_of_norms(_norm(weights), _norm(gradient), decay), weights.dtype)

    def _ratio_of_norms(self, w_norm: tf.Tensor, g_norm: tf.Tensor, decay: float) -> tf.Tensor:
        trust = self.trust_coefficient * w_norm / (g_norm + decay * w_norm + self.epsilon)
        return tf.where((w_norm > 0) & (g_norm > 0), trust, 1.0)

    def _momentum_step(
        self,
        weights: tf.Variable,
        velocity: tf.Variable,
        gradient: tf.Tensor,
        rate: tf.Tensor,
        decay: float,
    ) -> None:
        if decay:
            gradient = gradient + tf.cast(decay, weights.dtype) * weights
        # One pass over the data. It rounds as Keras's SGD does, which has a pass for each
        # operation.
        tf.raw_ops.ResourceApplyKerasMomentum(
            var=weights.handle,
            accum=velocity.handle,
            lr=rate,
            grad=gradient,
            momentum=tf.cast(self.momentum, weights.dtype),
            use_nesterov=self.nesterov,
        )


def refuse_exclusion(var_names: Sequence[str] | None) -> NoReturn:
    """Refuses Keras's `exclude_from_weight_decay`, which would have no effect."""
    raise UnsupportedError(
        "LARS adds weight decay to the gradient: exclude variables by "
        "`weight_decay_multipliers={'embedding': 0.0}`.",
        var_names=var_names,
    )


def _norm(x: tf.Tensor) -> tf.Tensor:
    # One pass over the data, where tf.norm has three.
    return tf.sqrt(2.0 * tf.nn.l2_loss(tf.cast(x, tf.float32)))


def _check_patterns(name: str, patterns: Iterable[str] | None) -> None:
    if isinstance(patterns, str):
        raise InvalidArgumentError(
            f"`{name}` must be a list of regular expressions, not one string.", **{name: patterns}
        )
    for pattern in patterns or ():
        try:
            re.compile(pattern)
        except (re.error, TypeError) as error:
            raise InvalidArgumentError(
                f"`{name}` must contain regular expressions ({error}).", pattern=pattern
            ) from error
