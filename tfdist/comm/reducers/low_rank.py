"""Sums of which only a few directions are sent."""

import functools
from typing import Any

import tensorflow as tf

from tfdist.comm.reducers.base import BucketReducer, Steps, sum_copies
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.compression.power_sgd import PowerSGD


class LowRankReducer(BucketReducer):
    """Sums by `PowerSGD`; `exact` sums both messages.

    ```
    gradients of a bucket   matrices            others
    first message           M Q of each         whole
    second message          M' P of each
    ```
    """

    sends_little = True

    def __init__(self, settings: PowerSGD, exact: BucketReducer) -> None:
        self._settings, self._exact = settings, exact
        self.start_step = settings.start_step

    def steps(self, values: list[list[Any]], state: ReducerState | None = None) -> Steps:
        state, matrices = state or ReducerState(), dict[int, _Matrix]()
        for index, copies in enumerate(values):
            shape = self._settings.matrix_shape(copies[0].shape)
            if shape is not None:
                matrices[index] = _Matrix(self._settings, copies, shape, state.within(str(index)))
        if not matrices:
            return (yield from self._exact.steps(values))
        others = iter(sum_copies([copies for index, copies in enumerate(values) if index not in matrices]))
        sent = [matrices[index].project() if index in matrices else next(others) for index in range(len(values))]
        sums = yield from self._exact.steps([[tensor] for tensor in sent])
        own = [matrix.look_back(sums[index]) for index, matrix in matrices.items()]
        found = yield from self._exact.steps([[product] for product in own])
        for (index, matrix), product in zip(matrices.items(), found, strict=True):
            sums[index] = matrix.finish(product)
        return sums


class _Matrix:
    """A gradient on its way through one step of the power method.

    ```
    kept        M, P and M' P of the step before: what is left of it is M - P (M' P)'
    this step   M = that + g, in one pass over as many numbers as the gradient has
    ```
    """

    def __init__(self, settings: PowerSGD, copies: list[Any], shape: tuple[int, int], state: ReducerState) -> None:
        self._settings, self._copies, self._shape = settings, copies, shape
        self._device = copies[0].device or "CPU:0"  # of a matrix on a GPU, only the messages leave it
        self._variable = functools.partial(state.variable, device=self._device)
        self._before: list[Any] = []

    def project(self) -> Any:
        """M Q."""
        with tf.device(self._device):
            parts = [tf.reshape(copy, self._shape) for copy in self._copies]
            if self._settings.error_feedback:
                (rows, columns), rank = self._shape, self._settings.rank
                self._before = [
                    self._variable("matrix", lambda: tf.zeros([rows, columns]), is_rest=True),
                    self._variable("basis", lambda: tf.zeros([rows, rank])),
                    self._variable("sent", lambda: tf.zeros([columns, rank]), is_rest=True),
                ]
                matrix, basis, sent = (variable.read_value() for variable in self._before)
                parts += [matrix, tf.matmul(basis, -sent, transpose_b=True)]
            self._matrix = tf.add_n(parts)
            return self._matrix @ tf.linalg.qr(self._directions())[0]

    def look_back(self, total: Any) -> Any:
        """M' P, given the sum of M Q."""
        with tf.device(self._device):
            self._basis = tf.linalg.qr(total)[0]
            self._own = tf.matmul(self._matrix, self._basis, transpose_a=True)
            return self._own

    def finish(self, product: Any) -> Any:
        """What is taken for the sum of M, given that of M' P."""
        with tf.device(self._device):
            is_finite = tf.reduce_all(tf.math.is_finite(product))
            # What is infinite or NaN was sent as such: nobody takes such a step, and nothing of it is kept.
            tf.cond(is_finite, lambda: self._keep(product), lambda: tf.zeros([]))
            return tf.reshape(tf.matmul(self._basis, product, transpose_b=True), self._copies[0].shape)

    def _keep(self, product: Any) -> Any:
        for variable, value in zip(self._before, (self._matrix, self._basis, self._own), strict=False):
            variable.assign(value)
        if self._settings.warm_start:
            old = self._directions()
            old.assign(tf.where(tf.reduce_any(product != 0), product, old))
        return tf.zeros([])

    def _directions(self) -> Any:
        size = [self._shape[1], self._settings.rank]
        if self._settings.warm_start:
            return self._variable("directions", lambda: tf.random.stateless_normal(size, [0, 0]))
        steps = self._variable("steps", lambda: tf.zeros([], tf.int32))
        return tf.random.stateless_normal(size, tf.stack([steps.assign_add(1), 0]))
