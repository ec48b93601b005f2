"""What `KFAC` knows of all layers."""

import logging
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tfdist._compat.calls import current_call
from tfdist._compat.variables import copies, first_copy, unwrap
from tfdist.optimizers.kronecker.blocks import Block
from tfdist.optimizers.kronecker.inverses import damped_inverses
from tfdist.optimizers.kronecker.layer_taps import take_uses, Use, weight_of
from tfdist.plans.deal import deal
from tfdist.step.components import Updater
from tfdist.step.runner import runner_of

_log = logging.getLogger(__name__)
_WORTH_FOLDING = 128

Uses = Mapping[Block, list[list[Use]]]


class Curvature:
    """Keeps the factors of layers and their inverses, and multiplies gradients by these.

    ```
                     factors and inverses       who inverts                  who multiplies
    usually          on all ranks               one rank, and tells all      all ranks
    shard_optimizer  on one rank for each       that one                     that one
    ```

    Each layer counts the steps in which it was used: two heads of a model may take turns.
    """

    def __init__(self, blocks: Sequence[Block], add_zeros: Callable[[list[int], str], Any]) -> None:
        self._variables = {
            block: [add_zeros(shape, f"{block.name}_{kind}") for kind in ("factor", "inverse") for shape in block.shapes]
            for block in blocks
        }
        for block, variables in self._variables.items():
            for variable in variables:
                unwrap(variable).tfdist_slot_of = weight_of(block.layer)
        self._steps = add_zeros([len(blocks)], "steps_of_layers") if blocks else None
        self._mine: list[Block] = []

    def learn(
        self, distribution: Any, given: Collection[int], every_steps: tuple[int, int], decay: float, damping: Any, loss_scale: Any
    ) -> None:
        """Updates the factors, and then the inverses, where they are due; called once a step, outside of the replicas.

        `given` says which variables have gradients, `every_steps` how often each of the two is due, `decay` how much stays of the
        factors at most, and `loss_scale` what gradients were multiplied by.
        """
        updater = _updater(distribution)
        uses = {block: take_uses(block.layer) for block in self._variables if block.kernel in given}
        seen = {block: found for block, found in uses.items() if found and all(found) and _goes_by_rows(block, found, uses)}
        _check_seen(list(uses), list(seen))
        owners = zip(seen, _owners(list(seen), updater), strict=True)
        self._mine = [block for block, owner in owners if owner in (None, updater.place)]
        if not seen:
            return
        with tf.init_scope():
            for variable in (variable for variables in self._variables.values() for variable in variables):
                updater.release_slot(unwrap(variable))
        is_seen = tf.constant([float(block in seen) for block in self._variables])
        steps = first_copy(unwrap(self._steps)).read_value()
        _assign(self._steps, steps + is_seen)

        def is_due(every: int) -> Any:
            return tf.reduce_any((steps % every == 0) & (is_seen > 0))

        def look() -> None:
            kept = tf.unstack(tf.minimum(decay, 1 - 1 / (tf.math.ceil(steps / every_steps[0]) + 1)))
            parts = {block: part for block, part in zip(self._variables, kept, strict=True) if block in seen}
            self._update_factors(distribution, seen, loss_scale, parts)

        tf.cond(is_due(every_steps[0]), look, lambda: None)
        tf.cond(is_due(every_steps[1]), lambda: self._update_inverses(distribution, list(seen), damping), lambda: None)

    def multiply(self, gradients: Mapping[int, Any]) -> tuple[dict[Block, Any], Any]:
        """Multiplies the gradients of layers that are this rank's, given by the places of their variables; called in each replica.

        Returns:
            What came out, as matrices, and the sum of their scalar products with what went in.
        """
        new, products = {}, [tf.zeros([])]
        for block in self._mine:
            places = [place for place in (block.kernel, block.bias) if place is not None]
            # A bias that is not trained has none.
            found = [
                gradients[place] if place in gradients else tf.zeros(block.shapes[1][0] * block.shapes[1][1]) for place in places
            ]
            first, second = (tf.convert_to_tensor(unwrap(inverse)) for inverse in self._variables[block][2:])
            new[block], product = block.precondition(found, (first, second))
            products.append(product)
        return new, tf.add_n(products)

    def factors(self, block: Block) -> list[Any]:
        """A and G of a layer."""
        return [first_copy(unwrap(factor)).read_value() for factor in self._variables[block][:2]]

    def _update_factors(self, distribution: Any, uses: Uses, loss_scale: Any, kept: Mapping[Block, Any]) -> None:
        runner, sums, owners = runner_of(distribution), list[list[Any]](), _owners(list(uses), _updater(distribution))
        for block, of_replicas in uses.items():
            pairs = zip(of_replicas, runner.context.gradient_weights(), strict=True)
            found = [[fold(each) for each in block.sums(calls, share / loss_scale)] for calls, share in pairs]
            sums += map(list, zip(*found, strict=True))
        # Rows are those of the last layer: others may have places of a row in their first axis.
        counts = [tf.cast(tf.shape(calls[0].inputs)[0], tf.float32) for calls in list(uses.values())[-1]]
        of_sums = [owner for owner in owners for _ in range(3) if owner is not None]
        if of_sums:
            totals, (rows,) = runner.all_reduce(sums, of_sums), runner.all_reduce([counts])
        else:
            *totals, rows = runner.all_reduce([*sums, counts])
        for number, block in enumerate(uses):
            inputs, gradients, places = totals[3 * number : 3 * number + 3]
            if inputs is None:
                continue
            # The gradients are those of a mean over the rows.
            batch = unfold(inputs, block.shapes[0]) / rows, unfold(gradients, block.shapes[1]) * rows**2 / places
            for factor, new in zip(self._variables[block], batch, strict=False):
                old = first_copy(unwrap(factor)).read_value()
                moved = kept[block] * old + (1 - kept[block]) * new
                _assign(factor, tf.where(tf.reduce_all(tf.math.is_finite(new)), moved, old))

    def _update_inverses(self, distribution: Any, blocks: Sequence[Block], damping: Any) -> None:
        runner = runner_of(distribution)
        if _updater(distribution).owners([]) is not None:
            for block in self._mine:
                self._keep(block, self._invert(block, damping))
            return
        owners = deal([sum(shape[0] * shape[-1] ** 3 for shape in block.shapes) for block in blocks], runner.group.size)
        inverses: list[Any] = []
        for block, owner in zip(blocks, owners, strict=True):
            inverses += self._invert(block, damping) if owner == runner.group.rank else map(tf.zeros, block.shapes)
        totals = runner.all_reduce([[fold(inverse)] for inverse in inverses])
        for number, block in enumerate(blocks):
            pair = totals[2 * number : 2 * number + 2]
            self._keep(block, [unfold(total, shape) for total, shape in zip(pair, block.shapes, strict=True)])

    def _keep(self, block: Block, inverses: Sequence[Any]) -> None:
        for variable, inverse in zip(self._variables[block][2:], inverses, strict=True):
            _assign(variable, inverse)

    def _invert(self, block: Block, damping: Any) -> list[Any]:
        def invert(inputs: Any, gradients: Any, damping: Any, weights: Any) -> Any:
            if not np.isfinite(weights):
                raise ValueError(
                    "What is NaN or infinite cannot be trained any more: look for it in the data, lower the learning rate, or "
                    f"raise `damping`. Received: weights of layer {block.name} that are."
                )
            return damped_inverses(inputs, gradients, float(damping), block.name)

        weights = tf.reduce_sum(tf.cast(first_copy(weight_of(block.layer)).read_value(), tf.float32))
        given = [*self.factors(block), damping, weights]
        inverses = tf.numpy_function(invert, given, [tf.float32, tf.float32], name="tfdist_inverses")
        return [tf.ensure_shape(inverse, shape) for inverse, shape in zip(inverses, block.shapes, strict=True)]


def sum_over_owners(distribution: Any, value: Any) -> Any:
    """The sum over the ranks, where each has multiplied the gradients of some layers; called outside of the replicas."""
    if _updater(distribution).owners([]) is None:
        return value
    return _updater(distribution).sum_over_owners(distribution.experimental_local_results(value)[0])


def _updater(distribution: tf.distribute.Strategy) -> Updater:
    """Who updates which variable; in a custom training loop every rank updates all."""
    return runner_of(distribution).updater if current_call() is not None else Updater()


def _owners(blocks: Sequence[Block], updater: Updater) -> Sequence[int | None]:
    """The rank that updates each layer; None where all do."""
    return updater.owners([weight_of(block.layer) for block in blocks]) or [None] * len(blocks)


def _goes_by_rows(block: Block, uses: list[list[Use]], all_uses: Uses) -> bool:
    """Whether an embedding is looked up for each row, and not once for all, as that of positions may be."""
    last = next((found for found in reversed(list(all_uses.values())) if found and all(found)), uses)
    return len(block.shapes[0]) == 3 or uses[0][0].inputs.shape[0] == last[0][0].inputs.shape[0]


def _check_seen(blocks: list[Block], seen: list[Block]) -> None:
    if blocks and not seen:
        raise ValueError(
            "K-FAC needs what layers were given, and the gradients that came back to them: make the optimizer first; then call the "
            f"model, take the gradients and apply them in one function. Received: gradients without a call of {blocks[0].name}."
        )
    unseen = [block.name for block in blocks if block not in seen]
    if unseen:
        _log.warning("K-FAC sees no layers in loops and branches, nor of positions: %s get plain gradients.", ", ".join(unseen))


def _assign(variable: Any, value: Any) -> None:
    for copy in copies(unwrap(variable)):
        with tf.device(copy.device):
            copy.assign(value)


def fold(matrices: Any) -> Any:
    """Lays the two triangles that a symmetric matrix of blocks needs into one block.

    ```
    | P  Q |        Q is sent whole; of P the upper triangle and of R the lower one, which fit together:
    | Q' R |        P, with a row of zeros below  +  R, with a row of zeros above
    ```

    With an odd n, a row and a column of zeros are added. What is small, or the diagonal of a matrix, is returned as it is.
    """
    if not _is_worth_folding(matrices.shape):
        return matrices
    matrices = _pad(matrices, matrices.shape[-1] % 2, matrices.shape[-1] % 2)
    half = matrices.shape[-1] // 2
    upper = tf.linalg.band_part(matrices[..., :half, :half], 0, -1)
    lower = tf.linalg.band_part(matrices[..., half:, half:], -1, 0)
    return tf.concat([matrices[..., :half, half:], _pad(upper, 1, 0) + _pad(lower, 1, 0, before=True)], -2)


def unfold(folded: Any, shape: Sequence[int]) -> Any:
    """What `fold` was given, of this shape."""
    if not _is_worth_folding(shape):
        return folded
    half = folded.shape[-1]
    corner, both = folded[..., :half, :], folded[..., half:, :]
    first = _mirror(tf.linalg.band_part(both[..., :-1, :], 0, -1))
    second = _mirror(tf.linalg.band_part(both[..., 1:, :], -1, 0))
    top = tf.concat([first, corner], -1)
    bottom = tf.concat([tf.linalg.matrix_transpose(corner), second], -1)
    return tf.concat([top, bottom], -2)[..., : shape[-1], : shape[-1]]


def _is_worth_folding(shape: Sequence[int]) -> bool:
    return len(shape) == 3 and shape[-1] >= _WORTH_FOLDING


def _mirror(triangles: Any) -> Any:
    return triangles + tf.linalg.matrix_transpose(triangles) - tf.linalg.band_part(triangles, 0, 0)


def _pad(matrices: Any, rows: int, columns: int, *, before: bool = False) -> Any:
    added = [[rows, 0], [columns, 0]] if before else [[0, rows], [0, columns]]
    return tf.pad(matrices, [[0, 0]] * (len(matrices.shape) - 2) + added)
