"""Damped inverses of a layer's Kronecker factors."""

import logging

import numpy as np

from tfdist.errors import DivergenceError

_log = logging.getLogger(__name__)

_MAX_RETRIES = 3


def damped_inverses(
    inputs: np.ndarray, gradients: np.ndarray, damping: float, layer: str
) -> tuple[np.ndarray, np.ndarray]:
    """Inverts both factors of a layer, with factored Tikhonov damping.

    ```
    pi   = sqrt((tr A / dim A) / (tr G / dim G))            1 where one of them is 0
    A^-1 = (A + pi sqrt(lambda) I)^-1
    G^-1 = (G + sqrt(lambda) / pi I)^-1

    A: inputs, (groups, n, n), or (1, n) for a diagonal one
    G: gradients, (groups, m, m)    lambda: damping
    ```

    If a damped factor is not positive definite, the damping is raised tenfold, up to 3 times.

    Example:
        >>> a, g = damped_inverses(np.array([[[3.0]]]), np.array([[[3.0]]]), 1.0, "dense")
        >>> a.tolist(), g.tolist()
        ([[[0.25]]], [[[0.25]]])

    Reference:
        Martens and Grosse 2015, arXiv 1503.05671, section 6.3.
    """
    input_mean = _mean_of_diagonal(inputs)
    gradient_mean = _mean_of_diagonal(gradients)
    pi = (input_mean / gradient_mean) ** 0.5 if input_mean > 0 and gradient_mean > 0 else 1.0
    for _ in range(_MAX_RETRIES + 1):
        try:
            return _inverse(inputs, pi * damping**0.5), _inverse(gradients, damping**0.5 / pi)
        except np.linalg.LinAlgError:
            _log.warning(
                "Factors of layer %s cannot be inverted with a damping of %g; retrying with ten "
                "times that.",
                layer,
                damping,
            )
            damping *= 10
    raise DivergenceError(
        "The Kronecker factors of a layer cannot be inverted: check that the loss is finite, "
        "lower the learning rate, or raise `damping`.",
        layer=layer,
        damping=damping / 10,
    )


def _mean_of_diagonal(factor: np.ndarray) -> float:
    return float(factor.mean() if factor.ndim == 2 else np.einsum("gii->gi", factor).mean())


def _inverse(factor: np.ndarray, damping: float) -> np.ndarray:
    if factor.ndim == 2:
        return (1 / (factor + damping)).astype(np.float32)
    damped = factor.astype(np.float64) + damping * np.eye(factor.shape[-1])
    # `cholesky` raises if the matrix is not positive definite.
    if not np.isfinite(np.linalg.cholesky(damped)).all():
        raise np.linalg.LinAlgError
    return np.linalg.inv(damped).astype(np.float32)
