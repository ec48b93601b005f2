"""Factors that are hard to invert, and factors that cannot be inverted."""

import numpy as np
import pytest

from tests.support.errors import refused
from tfdist.errors import DivergenceError
from tfdist.optimizers.kronecker.inverses import damped_inverses


def test_damping_is_raised_for_indefinite_factors(caplog):
    inverse, _ = damped_inverses(np.diag([1.0, -0.5])[None], np.eye(2)[None], 0.1, "dense")
    assert "Factors of layer dense cannot be inverted with a damping of 1;" in caplog.text
    added = 0.5 * 10**0.5
    np.testing.assert_allclose(inverse[0], np.diag([1 / (1 + added), 1 / (added - 0.5)]), rtol=1e-6)


def test_non_finite_factors_are_refused_with_their_layer():
    with refused(DivergenceError, layer="dense", damping=pytest.approx(100)):
        damped_inverses(np.full((1, 2, 2), np.nan), np.eye(2)[None], 0.1, "dense")


def test_a_layer_with_zero_gradients_has_damping_only():
    inputs, gradients = damped_inverses(np.eye(2)[None], np.zeros((1, 3, 3)), 0.25, "dense")
    np.testing.assert_allclose(inputs[0], np.eye(2) / 1.5)
    np.testing.assert_allclose(gradients[0], 2 * np.eye(3))
