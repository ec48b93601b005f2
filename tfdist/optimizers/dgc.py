"""Deep gradient compression (DGC): top-k sparsification with error feedback."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Mapping, MutableMapping, Sequence
from typing import cast

import numpy as np
import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variables import unwrap, variable_path
from tfdist.arguments import check_known, check_number
from tfdist.comm.process_group import group_of
from tfdist.comm.tensors import Gradient
from tfdist.errors import CheckpointError, InvalidArgumentError
from tfdist.integration.optimizers.optimizer import LocalOptimizer
from tfdist.optimizers.dgc_step import LarsStep, Layer, MomentumStep
from tfdist.optimizers.global_clip import clip
from tfdist.optimizers.layer_adaptation import LayerAdaptation, refuse_exclusion
from tfdist.state.placement import PARTIAL, placement_of, set_placement
from tfdist.step.runner import runner_of

_log = logging.getLogger(__name__)
_SETTINGS = (
    "momentum",
    "nesterov",
    "sparsity",
    "rampup_steps",
    "dense_below",
    "values",
    "momentum_correction",
    "momentum_masking",
)
_DEFAULT_RAMPUP = (0.75, 0.9375, 0.984375, 0.996)
_KEY = "rank_and_size"


@keras.saving.register_keras_serializable(package="tfdist")
class DGC(LayerAdaptation, LocalOptimizer):
    """Deep gradient compression: momentum SGD that delays all but the largest gradient elements.

    ```
    on each rank, g is the sum over its devices
    g = g * min(1, c / (sqrt(N) * |g|))                    local clipping
    u = m * u + g;   v = v + u                             momentum correction
                                                           Nesterov: v = v + g + m * u
    S = the elements with the largest |v|, 1 - s of them   by the threshold of a sample
    send v[S];   v[S] = 0                                  sent elements leave the residual
    u[S] = 0                                               momentum factor masking
    w = w - gamma * sum over ranks of v[S]

    m: momentum    s: sparsity    c: clipnorm    gamma: learning_rate    N: ranks
    ```

    In every step, the sent values plus the new residual `v` equal the old residual plus the new
    gradient: elements are delayed, never lost. One-dimensional and small variables are all-reduced
    densely, with momentum applied afterwards. If 1 - s is 1/N or more, values and indices would be
    larger than the gradient, so `v` is all-reduced densely. Use it on slow networks; a single
    process sends nothing, but computes the same rule.

    The rule above is the paper's, and it loses accuracy in short runs for two reasons. Masking
    discards what `u` would have added in later steps, and a delayed element is applied with a
    later, lower learning rate. The default, `flush_momentum=True`, avoids both with the same
    traffic:

    ```
    u = m * u + g;   v = v + gamma * u
    send v[S] + gamma * u[S] * m / (1 - m);   v[S] = 0;   u[S] = 0          Nesterov: m^2 / (1 - m)
    w = w - sum over ranks of what was sent
    ```

    With a `trust_coefficient`, each rank multiplies `g` by `gamma` and by the trust ratio of
    `LARS`, which is equal on all ranks. That ratio needs the norm of the summed gradient. The norm
    is exact in one process and for variables that are all-reduced densely, so `sparsity=0` gives
    `LARS`. For other variables the norm is estimated from a count sketch: 127 sums of elements with
    random signs. Weight decay is never delayed.

    Args:
        learning_rate: gamma; a float, or a `LearningRateSchedule`.
        momentum: m, in [0, 1). Defaults to 0.9.
        nesterov: Whether to use Nesterov momentum. Defaults to `False`.
        sparsity: s, in [0, 1): the fraction of elements that is not sent. Defaults to 0.999.
        rampup: The increasing sparsities of the warm-up. Defaults to those of
            `(0.75, 0.9375, 0.984375, 0.996)` that are below `sparsity`.
        rampup_steps: The number of steps at each sparsity of `rampup`; the paper uses one epoch.
            Defaults to 500.
        clipnorm: c, for each variable; pass the value that you would use without DGC. Defaults to
            `None`.
        global_clipnorm: c, for all variables together. Defaults to `None`.
        dense_below: Variables with fewer elements are all-reduced densely. Defaults to 16384.
        values: The dtype of sent values, "float32" or "float16"; rounding errors stay in the
            residual. Defaults to `"float32"`.
        momentum_correction: `False` is an ablation: `v` sums plain gradients, and momentum follows
            the sum. Defaults to `True`.
        momentum_masking: `False` is an ablation: `u` is never set to 0. Defaults to `True`.
        name: The optimizer's name. Defaults to `"DGC"`.
        flush_momentum: Whether an element's remaining momentum is sent with it; `False` is the
            paper's rule. Defaults to `True`, except in the two ablations, and when
            `CheckpointAndResume` resumes a run that did not flush.
        trust_coefficient: eta of `LARS`, above 0. Defaults to `None`: momentum SGD.
        epsilon: See `LARS`. Defaults to 1e-9.
        exclude_from_layer_adaptation: See `LARS`. Defaults to `None`.
        weight_decay_multipliers: See `LARS`. Defaults to `None`.
        **kwargs: Arguments of every Keras optimizer: `weight_decay`, `use_ema`, `ema_momentum`,
            `ema_overwrite_frequency`; with Keras 3 also `loss_scale_factor` and
            `gradient_accumulation_steps`. Weight decay is Keras's: dense, and equal on all ranks.
            With a `trust_coefficient` it is that of `LARS`, and defaults to 1e-4.

    Raises:
        InvalidArgumentError: If an argument is out of range, or contradicts another.

    Example:
        >>> w = tf.Variable(tf.zeros([2, 2]))
        >>> dgc = DGC(1.0, momentum=0.0, sparsity=0.75, rampup=(), dense_below=0)
        >>> for _ in range(2):
        ...     _ = dgc.apply_gradients([(tf.constant([[1.0, 0.75], [0.5, 0.0]]), w)])
        >>> w.numpy().tolist()
        [[-1.0, -1.5], [0.0, 0.0]]

    Reference:
        Lin et al. 2017, arXiv 1712.01887, sections 3.1 to 3.3 and algorithm 1. As in the authors'
        code, the threshold is estimated from a sample. If more than 1.3 times the target number of
        elements pass the threshold, only the largest are sent. If fewer than the target pass, the
        threshold is not adjusted, and the remaining elements are sent later. In the paper's rule
        `gamma` is applied after the sum, so a new rate takes effect at once, unlike in Keras's SGD
        with momentum. `flush_momentum` and `trust_coefficient` are not from the paper.
    """

    def __init__(
        self,
        learning_rate: float | keras.optimizers.schedules.LearningRateSchedule = 0.1,
        momentum: float = 0.9,
        nesterov: bool = False,
        sparsity: float = 0.999,
        rampup: Sequence[float] = _DEFAULT_RAMPUP,
        rampup_steps: int = 500,
        clipnorm: float | None = None,
        global_clipnorm: float | None = None,
        dense_below: int = 16384,
        values: str = "float32",
        momentum_correction: bool = True,
        momentum_masking: bool = True,
        name: str = "DGC",
        *,
        flush_momentum: bool | None = None,
        trust_coefficient: float | None = None,
        epsilon: float = 1e-9,
        exclude_from_layer_adaptation: Sequence[str] | None = None,
        weight_decay_multipliers: Mapping[str, float] | None = None,
        **kwargs: object,
    ) -> None:
        check_number("momentum", momentum, lambda m: 0 <= m < 1, "a number in [0, 1)")
        check_number(
            "dense_below", dense_below, lambda n: n >= 0, "a number of elements, 0 or more"
        )
        if rampup is _DEFAULT_RAMPUP:
            _check_sparsity(sparsity, (), rampup_steps)
            rampup = [value for value in rampup if value < sparsity]
        _check_sparsity(sparsity, rampup, rampup_steps)
        _check_clipping(kwargs.pop("clipvalue", None), clipnorm, global_clipnorm)
        check_known("values", values, ("float32", "float16"))
        has_lars = trust_coefficient is not None
        if flush_momentum and not (momentum_correction and momentum_masking):
            raise InvalidArgumentError(
                "`flush_momentum` sends the momentum that masking removes: leave "
                "`momentum_correction` and `momentum_masking` on.",
                flush_momentum=flush_momentum,
                momentum_correction=momentum_correction,
                momentum_masking=momentum_masking,
            )
        if has_lars and not momentum_correction:
            message = (
                "LARS scales gradients before they enter the momentum: leave "
                "`momentum_correction` on."
            )
            raise InvalidArgumentError(
                message,
                trust_coefficient=trust_coefficient,
                momentum_correction=momentum_correction,
            )
        if not has_lars and (exclude_from_layer_adaptation or weight_decay_multipliers):
            raise InvalidArgumentError(
                "These arguments configure LARS: also pass `trust_coefficient`.",
                exclude_from_layer_adaptation=exclude_from_layer_adaptation,
                weight_decay_multipliers=weight_decay_multipliers,
            )

        decay = cast("float | None", kwargs.pop("weight_decay", 1e-4)) if has_lars else None
        super().__init__(learning_rate, name, **kwargs)
        self.momentum = momentum
        self.nesterov = nesterov
        self.sparsity = sparsity
        self.rampup = tuple(rampup)
        self.rampup_steps = rampup_steps
        self.dense_below = dense_below
        self.values = values
        self.momentum_correction = momentum_correction
        self.momentum_masking = momentum_masking
        self.flushes_by_default = (
            flush_momentum is None and momentum_correction and momentum_masking
        )
        self.flush_momentum = flush_momentum or self.flushes_by_default
        self._norms = (clipnorm, global_clipnorm)
        decay = 0.0 if decay is None or self.has_decoupled_decay else decay
        self._set_adaptation(
            decay,
            trust_coefficient,
            epsilon,
            exclude_from_layer_adaptation,
            weight_decay_multipliers,
        )

    def create_slots(self, variables: Sequence[tf.Variable]) -> None:
        self._is_sparse = [
            len(v.shape) > 1 and v.shape.num_elements() >= self.dense_below
            for v in map(unwrap, variables)
        ]
        self._rules = [self._rule(variable_path(variable)) for variable in variables]
        # Each rule's state has other units. It starts with another shape, so that loading that of
        # another rule is refused.
        if self.trust_coefficient:
            self.add_slots(variables, "shared_velocity")
        elif self.flush_momentum:
            self.flushes_momentum = self.add_number(1, "flushes_momentum")
        self.add_slots(
            variables,
            "velocity",
            flat=True,
            only=self._is_sparse if self.trust_coefficient else None,
        )
        sparse = [v for v, is_sparse in zip(variables, self._is_sparse, strict=True) if is_sparse]
        self.add_slots(variables, "residual", flat=True, only=self._is_sparse)
        set_placement([self.slot("residual", v) for v in sparse], PARTIAL)
        if self.momentum_correction:
            set_placement([self.slot("velocity", v) for v in sparse], PARTIAL)

    def stop_flushing(self) -> None:
        """Turns `flush_momentum` off; call it before loading the state of a run without it."""
        if hasattr(self, "flushes_momentum") and not self.remove_number("flushes_momentum"):
            raise _other_rule()
        self.flush_momentum = self.flushes_by_default = False

    def velocities(self) -> list[tf.Variable]:
        """Returns the velocities that contain past learning rates; empty without LARS.

        Callbacks rescale them when the rate changes.
        """
        if not self.trust_coefficient:
            return []
        return [*self.slots("velocity"), *self.slots("shared_velocity")]

    def exclude_from_weight_decay(
        self, var_list: Sequence[tf.Variable] | None = None, var_names: Sequence[str] | None = None
    ) -> None:
        if self.trust_coefficient:
            refuse_exclusion(var_names)
        super().exclude_from_weight_decay(var_list, var_names)

    def step(
        self,
        distribution: tf.distribute.Strategy,
        gradients: list[Gradient],
        variables: list[tf.Variable],
        learning_rate: tf.Tensor,
    ) -> None:
        runner = runner_of(distribution)
        ranks = (runner.stage or runner.group).size
        # The sum of N independent gradients has sqrt(N) times the norm of one.
        norms = [None if norm is None else norm / ranks**0.5 for norm in self._norms]
        local = clip(runner.context.sum_on_devices(gradients), *norms)
        dense: list[Layer] = []
        sparse: list[Layer] = []
        for variable, per_replica, gradient in zip(variables, gradients, local, strict=True):
            index = self.index_of(variable)
            is_embedding = isinstance(
                distribution.experimental_local_results(per_replica)[0], tf.IndexedSlices
            )
            is_adapted, decay = (False, 0.0) if is_embedding else self._rules[index]  # as in `LARS`
            layer = Layer(variable, gradient, is_adapted, decay)
            if self._is_sparse[index]:
                sparse.append(layer)
            else:
                dense.append(layer)

        rule = LarsStep if self.trust_coefficient else MomentumStep
        rule(self, distribution, tf.cast(learning_rate, tf.float32), ranks).run(dense, sparse)

    def get_config(self) -> dict[str, object]:
        clipnorm, global_clipnorm = self._norms
        settings = {name: getattr(self, name) for name in _SETTINGS}
        others = {
            "rampup": list(self.rampup),
            "clipnorm": clipnorm,
            "global_clipnorm": global_clipnorm,
        }
        lars = self._adaptation_config() if self.trust_coefficient else {}
        return {
            **super().get_config(),
            **settings,
            **others,
            "flush_momentum": self.flush_momentum,
            **lars,
        }

    @classmethod
    def from_config(
        cls, config: dict[str, object], custom_objects: dict[str, object] | None = None
    ) -> DGC:
        # Releases before 1.1.0 had only the paper's rule.
        return super().from_config({"flush_momentum": False, **config}, custom_objects)

    # With one file per rank and an unchanged number of ranks, training resumes exactly. With one
    # file for all ranks, the residuals of the other ranks are dropped, but none is counted twice.

    def save_own_variables(self, store: MutableMapping[str, np.ndarray]) -> None:
        super().save_own_variables(store)
        group = group_of(self._distribution_strategy)
        store[_KEY] = np.array([group.rank, group.size, self.flush_momentum])

    def load_own_variables(self, store: Mapping[str, np.ndarray]) -> None:
        # Keras's store has no iterator.
        values = {key: store[key] for key in store.keys() if key != _KEY}
        # Up to 1.4.0 the rule was not stored. Without LARS, flushing shows as one more variable.
        rank, size, *flushed = map(int, store[_KEY]) if _KEY in store.keys() else (0, 1)
        num_unflushed = len(self._variables) - hasattr(self, "flushes_momentum")
        is_built = hasattr(self, "_is_sparse")
        if (
            self.flushes_by_default
            and is_built
            and not any(flushed)
            and len(values) == num_unflushed
        ):
            raise _other_rule()
        super().load_own_variables(values)
        group = group_of(self._distribution_strategy)
        if (rank, size) == (group.rank, group.size):
            return
        _log.warning(
            "The residuals of rank %d of %d are loaded by rank %d of %d; those of other ranks "
            "are in their own files, or dropped.",
            rank, size, rank % group.size, group.size,
        )  # fmt: skip
        if rank % group.size != group.rank:
            for variable in map(unwrap, self._variables):
                if placement_of(variable) is PARTIAL:
                    variable.assign(tf.zeros_like(variable))


def _other_rule() -> CheckpointError:
    return CheckpointError(
        "The stored state of DGC may follow another rule than the default: pass `flush_momentum` "
        "as it was in that run. It was False by default up to tfdist 1.4.0.",
        flush_momentum=None,
    )


def _check_sparsity(sparsity: float, rampup: Sequence[float], rampup_steps: int) -> None:
    for argument, value in [
        ("sparsity", sparsity),
        *((f"rampup[{i}]", value) for i, value in enumerate(rampup)),
    ]:
        check_number(
            argument,
            value,
            lambda s: 0 <= s < 1,
            "the fraction that is not sent, a number in [0, 1)",
        )
    if any(later <= earlier for earlier, later in itertools.pairwise([*rampup, sparsity])):
        message = (
            "`rampup` must increase and stay below `sparsity`: shorten it, or pass "
            "`rampup=()` for no warm-up."
        )
        raise InvalidArgumentError(message, rampup=rampup, sparsity=sparsity)
    check_number(
        "rampup_steps",
        rampup_steps,
        lambda n: isinstance(n, int) and n >= 1,
        "an integer, 1 or more",
    )


def _check_clipping(
    clipvalue: object, clipnorm: float | None, global_clipnorm: float | None
) -> None:
    if clipvalue is not None:
        raise InvalidArgumentError(
            "DGC clips by norm: use `clipnorm` or `global_clipnorm`.", clipvalue=clipvalue
        )
    if clipnorm is not None and global_clipnorm is not None:
        raise InvalidArgumentError(
            "Pass `clipnorm` or `global_clipnorm`, not both.",
            clipnorm=clipnorm,
            global_clipnorm=global_clipnorm,
        )
    for argument, norm in (("clipnorm", clipnorm), ("global_clipnorm", global_clipnorm)):
        if norm is not None:
            check_number(argument, norm, lambda n: n > 0, "a number above 0")
