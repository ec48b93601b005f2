"""The learning rate that callbacks have set for a step, which workers report to the server."""

from __future__ import annotations

from typing import NamedTuple

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.optimizers.learning_rate import has_rate_variable, rate_variable
from tfdist._compat.variables import read_number
from tfdist.integration.fit.hooks import TrainingInfo


class Rate(NamedTuple):
    """The learning rate that callbacks have set for one update."""

    value: float  # of `variable_of_rate`
    in_velocities: float  # the rate that momentum is corrected for; 0 if it is not corrected


def variable_of_rate(model: keras.Model) -> tf.Variable | None:
    """Returns the variable through which callbacks set the learning rate; None if there is none.

    The variable holds the rate itself, or the factor by which a schedule is multiplied.
    """
    product = TrainingInfo(model).learning_rate
    if product is not None:
        return product.variable
    return rate_variable(model.optimizer) if has_rate_variable(model.optimizer) else None


def current_rate(model: keras.Model) -> Rate:
    """Returns the rate of the step that is about to run."""
    variable = variable_of_rate(model)
    product = TrainingInfo(model).learning_rate
    return Rate(
        0.0 if variable is None else read_number(variable),
        0.0 if product is None else product.rate_in_velocities,
    )
