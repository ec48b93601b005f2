"""One step of `DGC`, with momentum SGD's rule or with that of LARS."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import tensorflow as tf

from tfdist._compat.variables import first_copy, unwrap
from tfdist.integration.optimizers.optimizer import LocalOptimizer
from tfdist.optimizers.residuals import exchange_largest, Residual, subtract_at
from tfdist.optimizers.sketch import count_sketch
from tfdist.step.runner import runner_of
from tfdist.xla.scopes import Outside, outside_xla

_DRAINED = 0.01  # the largest fraction of a leftover residual that is sent beside a dense gradient


class Layer(NamedTuple):
    """A variable and this rank's gradient of it, with the variable's settings for LARS.

    `is_adapted` says whether the variable gets a trust ratio, and `decay` is its weight decay.
    """

    variable: tf.Variable
    gradient: tf.Tensor
    is_adapted: bool
    decay: float


class MomentumStep:
    """A DGC step with momentum SGD's rule, whose velocities hold plain gradients.

    The residuals (what a rank has not sent yet) hold plain gradients too. With `flush_momentum`,
    however, the residuals are already multiplied by the learning rate.
    """

    def __init__(
        self, dgc: LocalOptimizer, distribution: tf.distribute.Strategy, rate: tf.Tensor, ranks: int
    ) -> None:
        self._dgc = dgc
        self._distribution = distribution
        self._runner = runner_of(distribution)
        self._rate = rate
        self._ranks = ranks

    def run(self, dense: list[Layer], sparse: list[Layer]) -> None:
        """Exchanges the gradients, and updates the variables."""
        dgc = self._dgc
        rate_before = self._rate if dgc.flush_momentum else 1.0
        rate_after = 1.0 if dgc.flush_momentum else self._rate
        for layer in sparse:
            self._accumulate(layer, rate_before)
        dense_totals = self._runner.exchange_dense([layer.gradient for layer in dense])
        for layer, total in zip(dense, dense_totals, strict=True):
            self._update_dense(layer, total, self._rate, with_momentum=True)

        def send_dense() -> None:
            residuals = [self._local("residual", layer) for layer in sparse]
            totals = self._runner.exchange_dense([residual.read_value() for residual in residuals])
            for layer, residual, total in zip(sparse, residuals, totals, strict=True):
                residual.assign(tf.zeros_like(residual))
                self._update_dense(
                    layer, total, rate_after, with_momentum=not dgc.momentum_correction
                )

        if sparse:
            self._by_stage(
                send_dense,
                lambda density: self._send_sparse(sparse, density, rate_before, rate_after),
            )

    def _local(self, slot: str, layer: Layer) -> tf.Variable:
        return first_copy(self._dgc.slot(slot, layer.variable))

    def _update(
        self,
        layer: Layer,
        update: Callable[..., None],
        state: tf.Variable | tf.Tensor,
        value: tf.Tensor,
    ) -> None:
        """Calls `update(weights, state, value)` on each device."""
        weights = unwrap(layer.variable)
        self._distribution.extended.update(
            weights,
            update,
            args=(state, *self._runner.group.mirror([value], [weights])),
            group=False,
        )

    def _accumulate(self, layer: Layer, rate: tf.Tensor | float) -> None:
        """Adds a gradient to the residual, in one pass over the data."""
        residual = self._local("residual", layer)
        gradient = tf.reshape(tf.cast(layer.gradient, residual.dtype), [-1])
        if not self._dgc.momentum_correction:
            residual.assign_add(gradient)
            return
        # v = v + rate * u, as a momentum SGD step with the negative rate.
        tf.raw_ops.ResourceApplyMomentum(
            var=residual.handle,
            accum=self._local("velocity", layer).handle,
            lr=tf.cast(-rate, residual.dtype),
            grad=gradient,
            momentum=tf.constant(self._dgc.momentum, residual.dtype),
            use_nesterov=self._dgc.nesterov,
        )

    def _by_stage(
        self, send_dense: Callable[[], None], send_sparse: Callable[[tf.Tensor], None]
    ) -> None:
        """Calls `send_dense()` or `send_sparse(density)`, depending on the stage of the warm-up.

        The density is the fraction of elements that a rank sends in this stage.
        """
        dgc = self._dgc
        stages = [*dgc.rampup, dgc.sparsity]
        # The values and indices of all ranks would be larger than the dense gradient.
        is_dense = [(1 - sparsity) * self._ranks >= 1 for sparsity in stages]
        with outside_xla(Outside.DYNAMIC):  # the number of selected elements varies
            steps = dgc.iterations_now() if dgc.rampup else 0
            with tf.device("CPU:0"):  # the stage decides on shapes
                stage = tf.minimum(tf.cast(steps, tf.int32) // dgc.rampup_steps, len(stages) - 1)
                density = 1.0 - tf.gather(stages, stage)
                is_dense_now = tf.gather(is_dense, stage)
            if all(is_dense):
                send_dense()
            elif any(is_dense):
                tf.cond(is_dense_now, send_dense, lambda: send_sparse(density))
            else:
                send_sparse(density)

    def _send_sparse(
        self,
        layers: list[Layer],
        density: tf.Tensor,
        rate_before: tf.Tensor | float,
        rate_after: tf.Tensor | float,
    ) -> None:
        """Exchanges the largest elements of the residuals, and applies them.

        `rate_before` is the factor from a velocity to its residual, and `rate_after` the factor
        from the residual to the weights.
        """
        dgc = self._dgc
        m = self._dgc.momentum
        # What a velocity would add in all later steps: m + m^2 + ..., which starts one term later
        # with Nesterov.
        flushed = None
        if dgc.flush_momentum:
            first_term = m * m if dgc.nesterov else m
            flushed = rate_before * (first_term / (1 - m))

        masks = dgc.momentum_correction and dgc.momentum_masking
        residuals = [
            Residual(
                self._local("residual", x), self._local("velocity", x) if masks else None, flushed
            )
            for x in layers
        ]
        received = exchange_largest(
            self._runner,
            residuals,
            density,
            dgc.sparsity,
            dgc.iterations_now(),
            tf.as_dtype(dgc.values),
        )
        for layer, residual, (indices, values) in zip(layers, residuals, received, strict=True):
            if dgc.momentum_correction:
                self._update(layer, subtract_at, indices, rate_after * values)
            else:
                self._update_dense(
                    layer,
                    tf.scatter_nd(indices[:, None], values, residual.values.shape),
                    rate_after,
                    with_momentum=True,
                )

    def _update_dense(
        self, layer: Layer, total: tf.Tensor, rate: tf.Tensor | float, *, with_momentum: bool
    ) -> None:
        dgc = self._dgc

        def update(weights: tf.Variable, velocity: tf.Variable, total: tf.Tensor) -> None:
            total = tf.reshape(total, weights.shape)
            if with_momentum:
                accumulated = tf.reshape(velocity, weights.shape) * dgc.momentum + total
                velocity.assign(tf.reshape(accumulated, [-1]))
                total = total + dgc.momentum * accumulated if dgc.nesterov else accumulated
            weights.assign_sub(tf.cast(rate, weights.dtype) * tf.cast(total, weights.dtype))

        self._update(layer, update, dgc.slot("velocity", layer.variable), total)


class LarsStep(MomentumStep):
    """A DGC step whose velocities include the learning rate and trust ratio, as in `LARS`.

    Each variable has a shared velocity, which is equal on all ranks. It receives the terms that
    every rank knows: the weight decay, and gradients that are all-reduced densely. Only gradients
    that are sent sparsely pass through a rank's own velocity and residual.
    """

    def run(self, dense: list[Layer], sparse: list[Layer]) -> None:
        totals, sketches = self._reduce(dense, sparse)
        self._apply_reduced(dense, totals)

        def send_dense() -> None:
            self._apply_reduced(
                sparse, self._runner.exchange_dense([layer.gradient for layer in sparse])
            )
            # Residuals are 0, unless this stage was sparse before more ranks joined.
            if self._dgc.sparsity:
                with tf.device("CPU:0"):
                    density = tf.constant(min(1 - self._dgc.sparsity, _DRAINED))
                self._send_sparse(sparse, density, 1.0, 1.0)

        def send_sparse(density: tf.Tensor) -> None:
            for layer, sketch in zip(sparse, sketches, strict=True):
                residual = self._local("residual", layer)
                rate = self._rate_of(layer, sketch)
                gradient = tf.reshape(tf.cast(layer.gradient, residual.dtype), [-1])
                self._dgc._momentum_step(
                    residual, self._local("velocity", layer), gradient, -rate, 0.0
                )
                self._step_shared(layer, None, rate)
            self._send_sparse(sparse, density, 1.0, 1.0)

        if sparse:
            self._by_stage(send_dense, send_sparse)

    def _reduce(
        self, dense: list[Layer], sparse: list[Layer]
    ) -> tuple[list[tf.Tensor], list[tf.Tensor]]:
        """Returns two lists of sums over ranks: of `dense` gradients, and of `sparse` sketches.

        A sketch (see `count_sketch`) is a short vector, and the sum of the sketches has about the
        norm of the summed gradient. With one rank, the gradients are returned in place of sketches.
        """
        runner = self._runner
        gradients = [layer.gradient for layer in dense]
        if self._ranks == 1:
            return runner.exchange_dense(gradients), [layer.gradient for layer in sparse]
        sketches = [count_sketch(layer.gradient) for layer in sparse]
        # Compression could round a small sketch to 0; an all-gather is exact.
        if sketches and runner.group.compresses:
            totals = runner.exchange_dense(gradients)
            own = tf.stack(sketches)
            gathered = tf.reshape(runner.exchange_sparse(own), [self._ranks, *own.shape])
            return totals, tf.unstack(tf.reduce_sum(gathered, 0))
        totals = runner.exchange_dense([*gradients, *sketches])
        return totals[: len(dense)], totals[len(dense) :]

    def _rate_of(self, layer: Layer, total: tf.Tensor) -> tf.Tensor:
        weights = first_copy(unwrap(layer.variable))
        rate = tf.cast(self._rate, weights.dtype)
        if not layer.is_adapted:
            return rate
        return rate * self._dgc._trust_ratio(weights.read_value(), total, layer.decay)

    def _apply_reduced(self, layers: list[Layer], totals: list[tf.Tensor]) -> None:
        for layer, total in zip(layers, totals, strict=True):
            self._step_shared(layer, total, self._rate_of(layer, total))

    def _step_shared(self, layer: Layer, total: tf.Tensor | None, rate: tf.Tensor) -> None:
        def update(weights: tf.Variable, velocity: tf.Variable, total: tf.Tensor) -> None:
            self._dgc._momentum_step(
                weights, velocity, tf.cast(total, weights.dtype), rate, layer.decay
            )

        def decay(weights: tf.Variable, velocity: tf.Variable, rate: tf.Tensor) -> None:
            self._dgc._momentum_step(
                weights, velocity, layer.decay * weights.read_value(), rate, 0.0
            )

        velocity = self._dgc.slot("shared_velocity", layer.variable)
        if total is None:
            self._update(layer, decay, velocity, rate)
        else:
            self._update(layer, update, velocity, total)
