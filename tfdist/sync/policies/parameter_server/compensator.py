"""Applies `compensation` to the packed gradients that reach the server."""

from collections.abc import Sequence

import numpy as np

from tfdist.sync.bounded_staleness import BoundedStaleness, Compensation
from tfdist.sync.policies.parameter_server.packing import Trained


class Compensator:
    """The correction of `BoundedStaleness`, for gradients whose staleness varies."""

    def __init__(self, compensation: Compensation, trained: Trained) -> None:
        self._compensation = compensation
        self._shapes = [tuple(variable.shape) for variable in trained.sparse]
        self._mean_squares: dict[int, np.ndarray | None] = {}

    def correct(
        self, gradient: Sequence[np.ndarray], staleness: int, now: np.ndarray, then: np.ndarray
    ) -> list[np.ndarray]:
        """Corrects a gradient that was computed at the weights `then`, and is applied to `now`."""
        # A fresh gradient stays as it is with a staleness of 1 too, but enters the mean square.
        rule = BoundedStaleness(max(1, staleness), self._compensation)

        def correct(part: np.ndarray, start: int) -> np.ndarray:
            span = slice(start, start + part.size)
            corrected, self._mean_squares[start] = rule.correct(
                part.ravel(), now[span], then[span], self._mean_squares.get(start)
            )
            return corrected.reshape(part.shape)

        dense, *slices = gradient
        corrected = [correct(dense, 0) if dense.size else dense]
        start = dense.size
        for shape, values, indices in zip(self._shapes, slices[::2], slices[1::2], strict=True):
            if self._compensation == "rate":
                values = correct(values, start)
            else:
                # The correction is not linear, so it needs each row's sum. The gradient stays
                # sparse, since optimizers treat that differently.
                table = np.zeros(shape, values.dtype)
                np.add.at(table, indices, values)
                rows, first = np.unique(indices, return_index=True)
                values = values.copy()
                values[first] += correct(table, start)[rows] - table[rows]
            corrected += [values, indices]
            start += int(np.prod(shape))
        return corrected
