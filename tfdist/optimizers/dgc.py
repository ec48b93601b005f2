"""Deep gradient compression (DGC): top-k sparsification with error feedback."""

from __future__ import annotations

import functools
import itertools
import logging
from collections.abc import Mapping, MutableMapping, Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import first_copy, unwrap
from tfdist.arguments import check_known, check_number
from tfdist.comm.process_group import group_of
from tfdist.comm.tensors import Gradient
from tfdist.errors import InvalidArgumentError
from tfdist.integration.optimizers.optimizer import LocalOptimizer
from tfdist.optimizers.global_clip import clip
from tfdist.optimizers.selection import all_gather_padded, join, select, select_padded, split, to_wire
from tfdist.state.placement import PARTIAL, placement_of, set_placement
from tfdist.step.runner import runner_of
from tfdist.xla.scopes import Outside, outside_xla

_log = logging.getLogger(__name__)
_WIRE = {"float32": tf.float32, "float16": tf.float16}
_SETTINGS = ("momentum", "nesterov", "sparsity", "rampup_steps", "dense_below", "values", "momentum_correction", "momentum_masking")
_KEY = "rank_and_size"


@keras.saving.register_keras_serializable(package="tfdist")
class DGC(LocalOptimizer):
    """Deep gradient compression: momentum SGD that sends the largest elements of the gradient now, and the others later.

    ```
    on each rank, g is the sum over its devices
    g = g * min(1, c / (sqrt(N) * |g|))                          local clipping
    u = m * u + g;   v = v + u                                   momentum correction; Nesterov: v = v + g + m * u
    S = the elements with the largest |v|, 1 - s of them         by the threshold of a sample
    send v[S];   v[S] = 0;   u[S] = 0                            sent elements leave the residual; momentum factor masking
    w = w - gamma * sum over ranks of v[S]

    m: momentum    s: sparsity    c: clipnorm    gamma: learning_rate    N: ranks
    ```

    In every step, the sent values plus the new residual `v` equal the old residual plus the new gradient: elements are delayed,
    never lost. One-dimensional and small variables are all-reduced densely, with momentum applied afterwards. If 1 - s is 1/N or
    more, values and indices would be larger than the gradient, so `v` is all-reduced densely. Use it on slow networks; a single
    process sends nothing, but computes the same rule.

    Args:
        learning_rate: gamma; a float, or a `LearningRateSchedule`.
        momentum: m, in [0, 1). Defaults to 0.9.
        nesterov: Whether to use Nesterov momentum. Defaults to `False`.
        sparsity: s, in [0, 1): the fraction of elements that is not sent. Defaults to 0.999.
        rampup: The increasing sparsities of the warm-up. Defaults to `(0.75, 0.9375, 0.984375, 0.996)`.
        rampup_steps: The number of steps at each of them; the paper uses one epoch. Defaults to 500.
        clipnorm: c, for each variable; give the value that you would use without DGC. Defaults to `None`.
        global_clipnorm: c, for all variables together. Defaults to `None`.
        dense_below: Variables with fewer elements are all-reduced densely. Defaults to 16384.
        values: The dtype of sent values, "float32" or "float16"; rounding errors stay in the residual. Defaults to `"float32"`.
        momentum_correction: `False` is an ablation: `v` sums plain gradients, and momentum follows the sum. Defaults to `True`.
        momentum_masking: `False` is an ablation: `u` is never set to 0. Defaults to `True`.
        name: The optimizer's name. Defaults to `"DGC"`.
        **kwargs: Arguments of every Keras optimizer: `weight_decay`, `use_ema`, `ema_momentum`, `ema_overwrite_frequency`; with
            Keras 3 also `loss_scale_factor` and `gradient_accumulation_steps`. Weight decay is Keras's: dense, and equal on all
            ranks.

    Raises:
        InvalidArgumentError: If an argument is out of range.

    Example:
        >>> w = tf.Variable(tf.zeros([2, 2]))
        >>> dgc = DGC(1.0, momentum=0.0, sparsity=0.75, rampup=(), dense_below=0)
        >>> for _ in range(2):
        ...     _ = dgc.apply_gradients([(tf.constant([[1.0, 0.75], [0.5, 0.0]]), w)])
        >>> w.numpy().tolist()
        [[-1.0, -1.5], [0.0, 0.0]]

    Reference:
        Lin et al. 2017, arXiv 1712.01887, sections 3.1 to 3.3 and algorithm 1. As in the authors' code, the threshold is estimated
        from a sample, and if more than 1.3 times the target passes it, only the largest elements are sent. If fewer pass, the
        threshold is not adjusted: the others are sent later. `gamma` is applied after the sum, so a change of it takes effect at
        once, unlike in Keras's SGD with momentum.
    """

    def __init__(
        self,
        learning_rate: float | keras.optimizers.schedules.LearningRateSchedule = 0.1,
        momentum: float = 0.9,
        nesterov: bool = False,
        sparsity: float = 0.999,
        rampup: Sequence[float] = (0.75, 0.9375, 0.984375, 0.996),
        rampup_steps: int = 500,
        clipnorm: float | None = None,
        global_clipnorm: float | None = None,
        dense_below: int = 16384,
        values: str = "float32",
        momentum_correction: bool = True,
        momentum_masking: bool = True,
        name: str = "DGC",
        **kwargs: object,
    ) -> None:
        check_number("momentum", momentum, lambda m: 0 <= m < 1, "a number in [0, 1)")
        check_number("dense_below", dense_below, lambda n: n >= 0, "a number of elements, 0 or more")
        for argument, value in [("sparsity", sparsity), *((f"rampup[{i}]", value) for i, value in enumerate(rampup))]:
            check_number(argument, value, lambda s: 0 <= s < 1, "the fraction that is not sent, a number in [0, 1)")
        if any(later <= earlier for earlier, later in itertools.pairwise([*rampup, sparsity])):
            raise InvalidArgumentError("`rampup` must increase and stay below `sparsity`.", rampup=rampup, sparsity=sparsity)
        check_number("rampup_steps", rampup_steps, lambda n: isinstance(n, int) and n >= 1, "an integer of steps, 1 or more")
        if (clipvalue := kwargs.pop("clipvalue", None)) is not None:
            raise InvalidArgumentError("DGC clips by norm: use `clipnorm` or `global_clipnorm`.", clipvalue=clipvalue)
        if clipnorm is not None and global_clipnorm is not None:
            raise InvalidArgumentError(
                "Give `clipnorm` or `global_clipnorm`, not both.", clipnorm=clipnorm, global_clipnorm=global_clipnorm
            )
        for argument, norm in (("clipnorm", clipnorm), ("global_clipnorm", global_clipnorm)):
            if norm is not None:
                check_number(argument, norm, lambda n: n > 0, "a number above 0")
        check_known("values", values, _WIRE)
        super().__init__(learning_rate, name, **kwargs)
        self.momentum, self.nesterov = momentum, nesterov
        self.sparsity, self.rampup, self.rampup_steps = sparsity, tuple(rampup), rampup_steps
        self.dense_below, self.values = dense_below, values
        self.momentum_correction, self.momentum_masking = momentum_correction, momentum_masking
        self._norms = (clipnorm, global_clipnorm)

    def create_slots(self, variables: Sequence[tf.Variable]) -> None:
        self._is_sparse = [len(v.shape) > 1 and v.shape.num_elements() >= self.dense_below for v in map(unwrap, variables)]
        self.add_slots(variables, "velocity", flat=True)
        sparse = [v for v, is_sparse in zip(variables, self._is_sparse, strict=True) if is_sparse]
        self.add_slots(variables, "residual", flat=True, only=self._is_sparse)
        for name in ("residual", "velocity") if self.momentum_correction else ("residual",):
            set_placement([self.slot(name, v) for v in sparse], PARTIAL)

    def step(
        self,
        distribution: tf.distribute.Strategy,
        gradients: list[Gradient],
        variables: list[tf.Variable],
        learning_rate: tf.Tensor,
    ) -> None:
        runner = runner_of(distribution)
        # The sum of N independent gradients has sqrt(N) times the norm of one.
        norms = [None if norm is None else norm / runner.group.size**0.5 for norm in self._norms]
        local = clip(runner.context.sum_on_devices(gradients), *norms)
        pairs = list(zip(local, variables, strict=True))
        sparse = [(g, v) for g, v in pairs if self._is_sparse[self.index_of(v)]]
        dense = [(g, v) for g, v in pairs if not self._is_sparse[self.index_of(v)]]
        rate = tf.cast(learning_rate, tf.float32)
        for gradient, variable in sparse:
            self._accumulate(gradient, variable)
        for total, (_, variable) in zip(runner.exchange_dense([g for g, _ in dense]), dense, strict=True):
            self._update_dense(distribution, variable, total, rate, with_momentum=True)
        if sparse:
            with outside_xla(Outside.DYNAMIC):  # the number of selected elements varies
                self._exchange(distribution, [v for _, v in sparse], rate)

    def get_config(self) -> dict[str, object]:
        clipnorm, global_clipnorm = self._norms
        settings = {name: getattr(self, name) for name in _SETTINGS}
        others = {"rampup": list(self.rampup), "clipnorm": clipnorm, "global_clipnorm": global_clipnorm}
        return {**super().get_config(), **settings, **others}

    # With one file per rank and an unchanged number of ranks, training resumes exactly. With one file for all ranks, the
    # residuals of the other ranks are dropped, but none is counted twice.

    def save_own_variables(self, store: MutableMapping[str, np.ndarray]) -> None:
        super().save_own_variables(store)
        group = group_of(self._distribution_strategy)
        store[_KEY] = np.array([group.rank, group.size])

    def load_own_variables(self, store: Mapping[str, np.ndarray]) -> None:
        found = {key: store[key] for key in store.keys() if key != _KEY}  # Keras's store has no iterator
        super().load_own_variables(found)
        group = group_of(self._distribution_strategy)
        rank, size = (int(number) for number in store[_KEY]) if _KEY in store.keys() else (0, 1)
        if (rank, size) == (group.rank, group.size):
            return
        _log.warning(
            "The residuals of rank %d of %d are loaded by rank %d of %d; those of other ranks are in their own files, or dropped.",
            rank, size, rank % group.size, group.size,
        )  # fmt: skip
        if rank % group.size != group.rank:
            for variable in map(unwrap, self._variables):
                if placement_of(variable) is PARTIAL:
                    variable.assign(tf.zeros_like(variable))

    def _accumulate(self, gradient: tf.Tensor, variable: tf.Variable) -> None:
        """Adds a gradient to the residual, in one pass over the data."""
        residual = first_copy(self.slot("residual", variable))
        if not self.momentum_correction:
            residual.assign_add(tf.reshape(gradient, [-1]))
            return
        # v = v + u, as a momentum SGD step with a rate of -1.
        tf.raw_ops.ResourceApplyMomentum(
            var=residual.handle,
            accum=first_copy(self.slot("velocity", variable)).handle,
            lr=tf.constant(-1.0, residual.dtype),
            grad=tf.reshape(tf.cast(gradient, residual.dtype), [-1]),
            momentum=tf.constant(self.momentum, residual.dtype),
            use_nesterov=self.nesterov,
        )

    def _exchange(self, distribution: tf.distribute.Strategy, variables: list[tf.Variable], rate: tf.Tensor) -> None:
        stages = [*self.rampup, self.sparsity]
        # The values and indices of all ranks would be larger than the dense gradient.
        is_dense = [(1 - sparsity) * group_of(distribution).size >= 1 for sparsity in stages]
        steps = self.iterations_now() if self.rampup else 0
        with tf.device("CPU:0"):  # the stage decides on shapes
            stage = tf.minimum(tf.cast(steps, tf.int32) // self.rampup_steps, len(stages) - 1)
            density, is_dense_now = 1.0 - tf.gather(stages, stage), tf.gather(is_dense, stage)
        send_dense = functools.partial(self._send_dense, distribution, variables, rate)
        send_sparse = functools.partial(self._send_sparse, distribution, variables, rate, density)
        if len(set(is_dense)) == 1:
            (send_dense if is_dense[0] else send_sparse)()
        else:
            tf.cond(is_dense_now, send_dense, send_sparse)

    def _send_dense(self, distribution: tf.distribute.Strategy, variables: list[tf.Variable], rate: tf.Tensor) -> None:
        residuals = [first_copy(self.slot("residual", variable)) for variable in variables]
        totals = runner_of(distribution).exchange_dense([residual.read_value() for residual in residuals])
        for total, residual, variable in zip(totals, residuals, variables, strict=True):
            residual.assign(tf.zeros_like(residual))
            self._update_dense(distribution, variable, total, rate, with_momentum=not self.momentum_correction)

    def _send_sparse(
        self, distribution: tf.distribute.Strategy, variables: list[tf.Variable], rate: tf.Tensor, density: tf.Tensor
    ) -> None:
        def subtract(weights: tf.Variable, indices: tf.Tensor, change: tf.Tensor) -> None:
            sizes = np.array(weights.shape, np.int64)  # `tf.unravel_index` has no GPU kernel
            coordinates = tf.cast(indices, tf.int64)[:, None] // (sizes.prod() // sizes.cumprod()) % sizes
            weights.scatter_nd_sub(coordinates, tf.cast(change, weights.dtype))

        runner, steps = runner_of(distribution), self.iterations_now()
        if runner.group.device:
            with tf.device(runner.group.device):
                selected = [self._take_padded(variable, density, tf.cast(steps, tf.int64)) for variable in variables]
                received = all_gather_padded(selected, runner.exchange_sparse)
        else:
            selected = [self._take_largest(variable, density, tf.cast(steps, tf.int32)) for variable in variables]
            lengths = [unwrap(variable).shape.num_elements() for variable in variables]
            received = split(runner.exchange_sparse(join(selected, lengths)), _WIRE[self.values], lengths)
        for (indices, values), variable in zip(received, variables, strict=True):
            if self.momentum_correction:
                (change,) = group_of(distribution).mirror([tf.cast(rate, values.dtype) * values], [unwrap(variable)])
                distribution.extended.update(unwrap(variable), subtract, args=(indices, change), group=False)
            else:
                total = tf.scatter_nd(indices[:, None], values, [unwrap(variable).shape.num_elements()])
                self._update_dense(distribution, variable, total, rate, with_momentum=True)

    def _take_largest(self, variable: tf.Variable, density: tf.Tensor, offset: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
        """Removes the elements to send from a variable's residual, and returns their indices and values."""
        residual = first_copy(self.slot("residual", variable))
        indices = select(residual.read_value(), density, self.sparsity, offset)
        exact = tf.gather(residual, indices)
        values = to_wire(exact, _WIRE[self.values])
        error = exact - tf.cast(values, exact.dtype)
        # Values that are not finite leave no residual.
        residual.scatter_update(tf.IndexedSlices(tf.where(tf.math.is_finite(error), error, 0.0), indices))
        if self.momentum_correction and self.momentum_masking:
            velocity = first_copy(self.slot("velocity", variable))
            velocity.scatter_update(tf.IndexedSlices(tf.zeros_like(exact), indices))
        return indices, values

    def _take_padded(self, variable: tf.Variable, density: tf.Tensor, offset: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
        """The same, padded with zeros to a length that all ranks know."""
        residual, velocity = (first_copy(self.slot(name, variable)) for name in ("residual", "velocity"))
        indices, is_sent = select_padded(residual.read_value(), density, self.sparsity, offset)
        exact = tf.gather(residual, indices)
        zeros = tf.zeros_like(exact)
        values = to_wire(tf.where(is_sent, exact, zeros), _WIRE[self.values])
        error = exact - tf.cast(values, exact.dtype)
        residual.scatter_update(tf.IndexedSlices(tf.where(tf.math.is_finite(error) | ~is_sent, error, zeros), indices))
        if self.momentum_correction and self.momentum_masking:
            velocity.scatter_update(tf.IndexedSlices(tf.where(is_sent, zeros, tf.gather(velocity, indices)), indices))
        return indices, values

    def _update_dense(
        self, distribution: tf.distribute.Strategy, variable: tf.Variable, total: tf.Tensor, rate: tf.Tensor, *, with_momentum: bool
    ) -> None:
        velocity, (total,) = self.slot("velocity", variable), group_of(distribution).mirror([total], [unwrap(variable)])

        def update(weights: tf.Variable, velocity: tf.Variable, total: tf.Tensor) -> None:
            total = tf.reshape(total, weights.shape)
            if with_momentum:
                accumulated = tf.reshape(velocity, weights.shape) * self.momentum + total
                velocity.assign(tf.reshape(accumulated, [-1]))
                total = total + self.momentum * accumulated if self.nesterov else accumulated
            weights.assign_sub(tf.cast(rate, weights.dtype) * tf.cast(total, weights.dtype))

        distribution.extended.update(unwrap(variable), update, args=(velocity, total), group=False)
