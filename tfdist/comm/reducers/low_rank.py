"""The low-rank all-reduce of PowerSGD."""

import functools
from collections.abc import Callable

import numpy as np
import tensorflow as tf

from tfdist.comm.reducers.base import BucketReducer, Steps, sum_copies
from tfdist.comm.reducers.reducer_state import ReducerState
from tfdist.comm.tensors import Copies
from tfdist.compression.power_sgd import PowerSGD

MAX_UNROLLED_RANK = 8


class LowRankReducer(BucketReducer):
    """The `PowerSGD` all-reduce, in two messages of the reducer `exact`.

    Given a `device`, it does not wait for the host. Below, M is a gradient as a matrix, P and Q are
    its thin factors, and ' transposes.

    ```
    gradients of a bucket   matrices            others
    first message           M Q of each         whole
    second message          M' P of each
    ```
    """

    is_low_rank = True
    crosses_hosts_once = False

    def __init__(self, settings: PowerSGD, exact: BucketReducer, device: str = "") -> None:
        self._settings = settings
        self._exact = exact
        self._device = device
        self.start_step = settings.start_step

    def steps(self, values: list[Copies], state: ReducerState | None = None) -> Steps:
        state = state or ReducerState()
        matrices = dict[int, _Matrix]()
        for index, copies in enumerate(values):
            shape = self._settings.matrix_shape(copies[0].shape)
            if shape is not None:
                matrices[index] = _Matrix(
                    self._settings, copies, shape, state.within(str(index)), self._device
                )
        if not matrices:
            return (yield from self._exact.steps(values))

        others = [copies for index, copies in enumerate(values) if index not in matrices]
        other_sums = iter(sum_copies(others))
        sent = []
        for index in range(len(values)):
            if index in matrices:
                sent.append(matrices[index].project())
            else:
                sent.append(next(other_sums))
        sums = yield from self._exact.steps([[tensor] for tensor in sent])
        own = [matrix.project_back(sums[index]) for index, matrix in matrices.items()]
        products = yield from self._exact.steps([[product] for product in own])
        for (index, matrix), product in zip(matrices.items(), products, strict=True):
            sums[index] = matrix.finish(product)
        return sums


class _Matrix:
    """One gradient in one step of the power method.

    ```
    state       M, P and M' P of the previous step, whose residual is M - P (M' P)'
    this step   M = residual + g, in one pass over as many numbers as the gradient has
    ```
    """

    def __init__(
        self,
        settings: PowerSGD,
        copies: Copies,
        shape: tuple[int, int],
        state: ReducerState,
        device: str,
    ) -> None:
        self._settings = settings
        self._copies = copies
        self._shape = shape
        self._is_on_device = bool(device)
        # A matrix on a GPU stays there; only the messages leave the device.
        self._device = device or copies[0].device or "CPU:0"
        self._variable = functools.partial(state.variable, device=self._device)
        self._residual: list[tf.Variable] = []

    def project(self) -> tf.Tensor:
        """Returns M Q."""
        with tf.device(self._device):
            parts = [tf.reshape(copy, self._shape) for copy in self._copies]
            if self._settings.error_feedback:
                rows, columns = self._shape
                rank = self._settings.rank
                self._residual = [
                    self._variable("matrix", lambda: tf.zeros([rows, columns]), is_residual=True),
                    self._variable("basis", lambda: tf.zeros([rows, rank])),
                    self._variable("sent", lambda: tf.zeros([columns, rank]), is_residual=True),
                ]
                matrix, basis, sent = (variable.read_value() for variable in self._residual)
                parts += [matrix, tf.matmul(basis, -sent, transpose_b=True)]
            self._matrix = tf.add_n(parts)
            return self._matrix @ self._orthogonalize(self._directions())

    def project_back(self, total: tf.Tensor) -> tf.Tensor:
        """Returns M' P, given the sum of M Q."""
        with tf.device(self._device):
            self._basis = self._orthogonalize(total)
            self._own = tf.matmul(self._matrix, self._basis, transpose_a=True)
            return self._own

    def finish(self, product: tf.Tensor) -> tf.Tensor:
        """Returns the approximate sum of M, given the sum of M' P."""
        with tf.device(self._device):
            is_finite = tf.reduce_all(tf.math.is_finite(product))
            # Infinity and NaN were sent as such: all ranks skip such a step, and it leaves no
            # state.
            if self._is_on_device:
                self._save_state(product, lambda new, old: tf.where(is_finite, new, old))
            else:
                tf.cond(
                    is_finite,
                    lambda: self._save_state(product, lambda new, old: new),
                    lambda: tf.zeros([]),
                )
            approximation = tf.matmul(self._basis, product, transpose_b=True)
            return tf.reshape(approximation, self._copies[0].shape)

    def _orthogonalize(self, matrix: tf.Tensor) -> tf.Tensor:
        """Returns an orthonormal basis; TensorFlow's GPU kernel for QR would run on the host."""
        is_unrolled = self._is_on_device and self._settings.rank <= MAX_UNROLLED_RANK
        if is_unrolled:
            return householder_basis(tf.convert_to_tensor(matrix))
        return tf.linalg.qr(matrix)[0]

    def _save_state(
        self, product: tf.Tensor, choose: Callable[[tf.Tensor, tf.Variable], tf.Tensor]
    ) -> tf.Tensor:
        new_values = (self._matrix, self._basis, self._own)
        for variable, value in zip(self._residual, new_values, strict=False):
            variable.assign(choose(value, variable))
        if self._settings.warm_start:
            old = self._directions()
            old.assign(tf.where(tf.reduce_any(product != 0), choose(product, old), old))
        return tf.zeros([])

    def _directions(self) -> tf.Tensor:
        size = [self._shape[1], self._settings.rank]
        if self._settings.warm_start:
            return self._variable("directions", lambda: tf.random.stateless_normal(size, [0, 0]))
        steps = self._variable("steps", lambda: tf.zeros([], tf.int32), device="CPU:0")
        return tf.random.stateless_normal(size, tf.stack([steps.assign_add(1), 0]))


def householder_basis(matrix: tf.Tensor) -> tf.Tensor:
    """Returns the Q of a tall matrix's QR decomposition.

    Unlike the result of Gram-Schmidt, Q is orthonormal even if the columns are linearly dependent.
    """
    rows, columns = matrix.shape
    normals = []
    for index in range(columns):
        column = matrix[index:, index : index + 1]
        # The column is scaled down first, because its squares could overflow.
        column /= tf.maximum(tf.reduce_max(tf.abs(column)), np.finfo(np.float32).tiny)
        head = column[:1]
        length = tf.norm(column)
        normal = tf.concat(
            [tf.zeros([index, 1]), head + tf.where(head < 0, -length, length), column[1:]], 0
        )
        normals.append(tf.math.divide_no_nan(normal, tf.norm(normal)))
        matrix = _reflect(matrix, normals[-1])

    basis = tf.pad(np.eye(columns, dtype=np.float32), [[0, rows - columns], [0, 0]])
    for normal in reversed(normals):
        basis = _reflect(basis, normal)
    return basis


def _reflect(matrix: tf.Tensor, normal: tf.Tensor) -> tf.Tensor:
    # A GPU's matmul would round to TensorFloat-32.
    return matrix - normal * (2 * tf.reduce_sum(normal * matrix, 0))
