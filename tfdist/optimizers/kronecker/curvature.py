"""The Kronecker factors and inverses of all layers, and their distribution over ranks."""

import logging
from collections.abc import Callable, Collection, Mapping, Sequence

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import current_call
from tfdist._compat.older_keras import after_batch
from tfdist._compat.variable_info import VariableInfo
from tfdist._compat.variables import copies, first_copy, unwrap
from tfdist.comm.reducers.packing import join, split
from tfdist.comm.tensors import Gradient
from tfdist.errors import DivergenceError, UnsupportedError
from tfdist.optimizers.kronecker.blocks import Block
from tfdist.optimizers.kronecker.inverses import damped_inverses
from tfdist.optimizers.kronecker.layer_taps import take_uses, Use, weight_of
from tfdist.plans.assignment import assign_to_ranks
from tfdist.step.components import Updater
from tfdist.step.factor_sums import FactorSums
from tfdist.step.runner import runner_of, StepRunner
from tfdist.xla.scopes import outside_xla

_log = logging.getLogger(__name__)
_MIN_FOLDED_SIZE = 128

Uses = Mapping[Block, list[list[Use]]]


class Curvature:
    """Holds the factors of layers and their inverses, and preconditions gradients.

    ```
                     factors and inverses       inversion                    preconditioning
    by default       on all ranks               one rank, then all-reduce    all ranks
    shard_optimizer  on each layer's owner      the owner                    the owner
    ```

    Each layer has two factors: A from its inputs, and G from its output gradients. A layer's owner
    is the rank that updates its weights. Steps are counted separately for each layer, and only when
    the layer is used, since two heads of a model may alternate.
    """

    def __init__(
        self, blocks: Sequence[Block], add_zeros: Callable[[list[int], str], tf.Variable]
    ) -> None:
        # For each block: A, G, and their inverses.
        self._variables: dict[Block, list[tf.Variable]] = {}
        for block in blocks:
            factors = [add_zeros(shape, f"{block.name}_factor") for shape in block.shapes]
            inverses = [add_zeros(shape, f"{block.name}_inverse") for shape in block.shapes]
            self._variables[block] = factors + inverses

        for block, variables in self._variables.items():
            for variable in variables:
                VariableInfo(unwrap(variable)).slot_of = weight_of(block.layer)
        self._steps = add_zeros([len(blocks)], "steps_of_layers") if blocks else None
        self.blocks = blocks
        self._owned = list[Block]()
        self.staged: FactorSums | None = None  # while a pipeline updates

    def update(
        self,
        distribution: tf.distribute.Strategy,
        indices: Collection[int],
        every_steps: tuple[int, int],
        decay: float,
        damping: tf.Tensor,
        loss_scale: tf.Tensor,
    ) -> None:
        """Updates the factors, and then the inverses, if they are due.

        Call it once per step, in cross-replica context. `indices` identifies the variables that
        have gradients. `every_steps` holds the number of steps between updates of the factors, and
        between updates of the inverses.

        This is a collective: every rank must call it.
        """
        updater = _updater(distribution)
        staged = self.staged
        blocks = [block for block in self.blocks if block.kernel in indices]
        uses: Uses = {}
        if staged is None:
            uses = _recorded_uses(blocks)
            seen = list(uses)
        else:
            seen = [block for block in blocks if block.kernel in staged.sums]

        _warn_of_skipped(blocks, seen)
        self._owned = self._owned_blocks(seen, updater)

        stepped = [block.kernel for block in seen] if staged is None else staged.stepped
        if not stepped:
            return
        steps = self._count_step(stepped, uses)
        if not seen:
            return
        self._release_slots(updater)

        def is_due(every: int) -> tf.Tensor:
            return tf.reduce_any((steps % every == 0) & [block in seen for block in self.blocks])

        def update_factors() -> tf.Tensor:
            block_decays = self._decays(seen, steps, every_steps[0], decay)
            dropped = self._update_factors(
                runner_of(distribution),
                self._totals(distribution, seen, uses, loss_scale),
                block_decays,
            )
            if staged is None or staged.owned is not None or not tf.is_tensor(loss_scale):
                return tf.constant(True)
            # An asynchronous stage that accumulates updates even if its last batch has overflowed:
            # the factors stay due.
            is_valid = self.sum_products(distribution, dropped) == 0
            _assign(self._steps, tf.where(is_valid, self.steps(), steps))
            return is_valid

        are_valid = tf.cond(is_due(every_steps[0]), update_factors, lambda: tf.constant(True))
        tf.cond(
            is_due(every_steps[1]) & are_valid,
            lambda: self._update_inverses(distribution, seen, damping),
            lambda: None,
        )

    def precondition(
        self, gradients: Mapping[int, Gradient]
    ) -> tuple[dict[Block, Gradient], tf.Tensor]:
        """Returns this rank's preconditioned matrices and their inner product with the gradients.

        Called on each replica, with gradients by variable index.
        """
        new = {}
        products = [tf.zeros([])]
        for block in self._owned:
            indices = [index for index in (block.kernel, block.bias) if index is not None]
            # A frozen bias has no gradient.
            units = block.shapes[1][0] * block.shapes[1][1]
            block_gradients = [gradients[i] if i in gradients else tf.zeros(units) for i in indices]
            first, second = (
                tf.convert_to_tensor(unwrap(inverse)) for inverse in self._variables[block][2:]
            )
            new[block], product = block.precondition(block_gradients, (first, second))
            if self.staged is None or block.kernel not in self.staged.uncounted:
                products.append(product)
        return new, tf.add_n(products)

    def factors(self, block: Block) -> list[tf.Tensor]:
        """Reads the factors A and G of a layer."""
        return [first_copy(unwrap(factor)).read_value() for factor in self._variables[block][:2]]

    def steps(self) -> tf.Tensor:
        """Returns the step count of each layer."""
        if self._steps is None:
            return tf.zeros([0])
        return first_copy(unwrap(self._steps)).read_value()

    def sum_products(self, distribution: tf.distribute.Strategy, value: tf.Tensor) -> tf.Tensor:
        """Sums the inner product over the ranks that preconditioned different layers.

        `value` is the inner product from `precondition`. If every rank preconditions all layers,
        `value` is returned unchanged.

        This is a collective: all these ranks must call it, in cross-replica context.
        """
        if self.staged is None and not _updater(distribution).is_partitioned:
            return value
        # A rank without layers has a constant, which an all-reduce may overwrite.
        local = distribution.experimental_local_results(value)[0]
        own = local + tf.minimum(tf.reduce_sum(self.steps()), 0)
        if self.staged is None:
            return _updater(distribution).sum_over_owners(own)
        return self.staged.sum_products(own)

    def _owned_blocks(self, blocks: list[Block], updater: Updater) -> list[Block]:
        """Returns the blocks whose gradients this rank preconditions."""
        staged = self.staged
        if staged is not None and staged.owned is not None:
            return [block for block in blocks if block.kernel in staged.owned]
        return [
            block
            for block, owner in zip(blocks, _owners(blocks, updater), strict=True)
            if owner in (None, updater.group_rank)
        ]

    def _count_step(self, stepped: Collection[int], uses: Uses) -> tf.Tensor:
        """Counts a step for the layers whose kernels are in `stepped`; returns the old counts."""
        with after_batch(
            [calls[0].inputs for replica_uses in uses.values() for calls in replica_uses]
        ):
            steps = self.steps()
        _assign(self._steps, steps + [float(block.kernel in stepped) for block in self.blocks])
        return steps

    # AutoGraph warns of a method whose body is only a docstring, like the default `release_slot`.
    @tf.autograph.experimental.do_not_convert
    def _release_slots(self, updater: Updater) -> None:
        """Frees the factors and inverses that other ranks own."""
        with tf.init_scope():
            for variables in self._variables.values():
                for variable in variables:
                    updater.release_slot(unwrap(variable))

    def _decays(
        self, blocks: list[Block], steps: tf.Tensor, every_steps: int, decay: float
    ) -> dict[Block, tf.Tensor]:
        """Returns the decay of each block's moving average, which starts as a plain mean."""
        updates = tf.math.ceil(steps / every_steps) + 1
        decays = tf.unstack(tf.minimum(decay, 1 - 1 / updates))
        return {
            block: block_decay
            for block, block_decay in zip(self._variables, decays, strict=True)
            if block in blocks
        }

    def _totals(
        self,
        distribution: tf.distribute.Strategy,
        blocks: list[Block],
        uses: Uses,
        loss_scale: tf.Tensor,
    ) -> list[tf.Tensor]:
        """Returns three sums over all replicas for each layer, followed by the sample count.

        The sums are the terms of A, the terms of G, and the number of locations (see `Block.sums`).
        If a layer has an owner, other ranks may not receive that layer's sums.

        This is a collective: every rank must call it.
        """
        runner = runner_of(distribution)
        staged = self.staged
        sums = list[list[tf.Tensor]]()
        if staged is not None:
            sums = [[term] for block in blocks for term in staged.sums[block.kernel]]
            counts = [staged.samples]
            if staged.owned is not None:
                return [term[0] for term in (*sums, counts)]
        else:
            for block in blocks:
                pairs = zip(uses[block], runner.context.gradient_weights(), strict=True)
                replica_sums = [
                    [fold(term) for term in block.sums(calls, share / loss_scale)]
                    for calls, share in pairs
                ]
                sums += map(list, zip(*replica_sums, strict=True))
            # Samples are counted at the last layer: others may have locations folded into their
            # first axis.
            counts = [
                tf.cast(tf.shape(calls[0].inputs)[0], tf.float32) for calls in uses[blocks[-1]]
            ]
            *sums, counts = map(runner.context.mask_dummies, [*sums, counts])

        owners: list[int] = []
        for owner in _owners(blocks, _updater(distribution)):
            if owner is not None:
                owners.extend([owner] * 3)
        if owners and not runner.group.in_local_step:
            return [*runner.all_reduce(sums, owners), *runner.all_reduce([counts])]
        return runner.all_reduce([*sums, counts])

    def _update_factors(
        self, runner: StepRunner, totals: list[tf.Tensor], decays: Mapping[Block, tf.Tensor]
    ) -> tf.Tensor:
        """Updates the moving averages; returns how many new factors were dropped as not finite.

        In a local step this is a collective: all ranks that synchronize together must call it.
        """
        dropped = tf.zeros([])
        # The gradients are those of a mean over the samples: in a local step, over this rank's.
        totals = [
            total * totals[-1] ** 2 if index % 3 == 1 and total is not None else total
            for index, total in enumerate(totals)
        ]
        if runner.group.in_local_step:
            totals = split(runner.sync.sum_over_peers(join(totals)), totals)
        for number, block in enumerate(decays):
            inputs, gradients, locations = totals[3 * number : 3 * number + 3]
            if block not in self._owned:
                continue
            batch = (
                unfold(inputs, block.shapes[0]) / totals[-1],
                unfold(gradients, block.shapes[1]) / locations,
            )
            for factor, new in zip(self._variables[block], batch, strict=False):
                old = first_copy(unwrap(factor)).read_value()
                averaged = decays[block] * old + (1 - decays[block]) * new
                is_finite = tf.reduce_all(tf.math.is_finite(new))
                _assign(factor, tf.where(is_finite, averaged, old))
                dropped += tf.cast(~is_finite, tf.float32)
        return dropped

    def _update_inverses(
        self, distribution: tf.distribute.Strategy, blocks: Sequence[Block], damping: tf.Tensor
    ) -> None:
        """Inverts the factors of each block on one rank.

        Unless the layers have owners, this is a collective: every rank must call it.
        """
        runner = runner_of(distribution)
        if _updater(distribution).is_partitioned:
            for block in self._owned:
                self._store_inverses(block, self._invert(block, damping))
            return
        owners = assign_to_ranks(
            [sum(shape[0] * shape[-1] ** 3 for shape in block.shapes) for block in blocks],
            runner.group.size,
        )
        inverses: list[tf.Tensor] = []
        for block, owner in zip(blocks, owners, strict=True):
            if owner == runner.group.rank:
                inverses += self._invert(block, damping)
            else:
                inverses += map(tf.zeros, block.shapes)
        totals = runner.all_reduce([[fold(inverse)] for inverse in inverses])
        for number, block in enumerate(blocks):
            pair = totals[2 * number : 2 * number + 2]
            self._store_inverses(
                block,
                [unfold(total, shape) for total, shape in zip(pair, block.shapes, strict=True)],
            )

    def _store_inverses(self, block: Block, inverses: Sequence[tf.Tensor]) -> None:
        for variable, inverse in zip(self._variables[block][2:], inverses, strict=True):
            _assign(variable, inverse)

    def _invert(self, block: Block, damping: tf.Tensor) -> list[tf.Tensor]:
        def invert(
            inputs: np.ndarray, gradients: np.ndarray, damping: float, weights: float
        ) -> tuple[np.ndarray, np.ndarray]:
            if not np.isfinite(weights):
                raise DivergenceError(
                    "Weights are NaN or infinite: check the data, lower the learning rate, or "
                    "raise `damping`.",
                    layer=block.name,
                )
            return damped_inverses(inputs, gradients, float(damping), block.name)

        weights = tf.reduce_sum(
            tf.cast(first_copy(weight_of(block.layer)).read_value(), tf.float32)
        )
        arguments = [*self.factors(block), damping, weights]
        with outside_xla():
            inverses = tf.numpy_function(
                invert, arguments, [tf.float32, tf.float32], name="tfdist_inverses"
            )
        return [
            tf.ensure_shape(inverse, shape)
            for inverse, shape in zip(inverses, block.shapes, strict=True)
        ]


def _updater(distribution: tf.distribute.Strategy) -> Updater:
    """Returns the updater in effect; in a custom training loop every rank updates all variables."""
    return runner_of(distribution).updater if current_call() is not None else Updater()


def _owners(blocks: Sequence[Block], updater: Updater) -> Sequence[int | None]:
    """Returns the rank that updates each layer; None if all do."""
    return updater.owners([weight_of(block.layer) for block in blocks]) or [None] * len(blocks)


def _warn_of_skipped(blocks: list[Block], seen: list[Block]) -> None:
    unseen = ", ".join(block.name for block in blocks if block not in seen)
    if unseen:
        _log.warning(
            "K-FAC skips layers in loops or branches, and position embeddings: %s get plain "
            "gradients.",
            unseen,
        )


def _is_per_sample(block: Block, uses: list[list[Use]], all_uses: Uses) -> bool:
    """Returns False for an embedding that is looked up once per batch, as for positions."""
    last = next(
        (
            block_uses
            for block_uses in reversed(list(all_uses.values()))
            if block_uses and all(block_uses)
        ),
        uses,
    )
    return len(block.shapes[0]) == 3 or uses[0][0].inputs.shape[0] == last[0][0].inputs.shape[0]


def _recorded_uses(blocks: list[Block]) -> Uses:
    uses = {block: take_uses(block.layer) for block in blocks}
    seen = {
        block: block_uses
        for block, block_uses in uses.items()
        if block_uses and all(block_uses) and _is_per_sample(block, block_uses, uses)
    }
    if blocks and not seen:
        raise UnsupportedError(
            "K-FAC recorded no inputs and output gradients of layers: create the optimizer "
            "first; then call the model, compute the gradients and apply them in one function.",
            layer=blocks[0].name,
        )
    return seen


def _assign(variable: tf.Variable, value: tf.Tensor) -> None:
    for copy in copies(unwrap(variable)):
        with tf.device(copy.device):
            copy.assign(value)


def fold(matrices: tf.Tensor) -> tf.Tensor:
    """Packs the two triangles of a symmetric block matrix together, halving the bytes to send.

    ```
    | P  Q |     Q is sent in full. P's upper triangle and R's lower triangle fit together:
    | Q' R |     P, with a row of zeros below  +  R, with a row of zeros above
    ```

    A matrix of odd size is padded with a row and a column of zeros. Small matrices and diagonals
    are returned unchanged.
    """
    if not _is_worth_folding(matrices.shape):
        return matrices
    matrices = _pad(matrices, matrices.shape[-1] % 2, matrices.shape[-1] % 2)
    half = matrices.shape[-1] // 2
    upper = tf.linalg.band_part(matrices[..., :half, :half], 0, -1)
    lower = tf.linalg.band_part(matrices[..., half:, half:], -1, 0)
    return tf.concat(
        [matrices[..., :half, half:], _pad(upper, 1, 0) + _pad(lower, 1, 0, before=True)], -2
    )


def unfold(folded: tf.Tensor, shape: Sequence[int]) -> tf.Tensor:
    """Undoes `fold`: returns the symmetric matrices, given their original shape."""
    if not _is_worth_folding(shape):
        return folded
    half = folded.shape[-1]
    corner = folded[..., :half, :]
    both = folded[..., half:, :]
    first = _mirror(tf.linalg.band_part(both[..., :-1, :], 0, -1))
    second = _mirror(tf.linalg.band_part(both[..., 1:, :], -1, 0))
    top = tf.concat([first, corner], -1)
    bottom = tf.concat([tf.linalg.matrix_transpose(corner), second], -1)
    return tf.concat([top, bottom], -2)[..., : shape[-1], : shape[-1]]


def _is_worth_folding(shape: Sequence[int]) -> bool:
    return len(shape) == 3 and shape[-1] >= _MIN_FOLDED_SIZE


def _mirror(triangles: tf.Tensor) -> tf.Tensor:
    return triangles + tf.linalg.matrix_transpose(triangles) - tf.linalg.band_part(triangles, 0, 0)


def _pad(matrices: tf.Tensor, rows: int, columns: int, *, before: bool = False) -> tf.Tensor:
    added = [[rows, 0], [columns, 0]] if before else [[0, rows], [0, columns]]
    return tf.pad(matrices, [[0, 0]] * (len(matrices.shape) - 2) + added)
