"""What a pipeline needs from K-FAC to sum its curvature factors over microbatches."""

import contextlib
from collections.abc import Collection, Iterator, Sequence

import tensorflow as tf

from tfdist._compat.variables import unwrap
from tfdist.optimizers.kronecker.curvature import Curvature, fold
from tfdist.optimizers.kronecker.layer_taps import take_uses, Use, weight_of
from tfdist.step.factor_sums import FactorSums, LayerCalls


class MicrobatchFactors:
    """Implements `tfdist.step.factor_sums.Factors`, which documents the methods."""

    def __init__(self, curvature: Curvature, every_steps: int) -> None:
        self._curvature = curvature
        self._every_steps = every_steps
        self._blocks = {block.kernel: block for block in curvature.blocks}
        self.kernels = {block.kernel: weight_of(block.layer) for block in curvature.blocks}

    def take_calls(self, variables: Sequence[tf.Variable]) -> LayerCalls:
        trained = {id(unwrap(variable)) for variable in variables}
        calls = LayerCalls()
        for index, block in self._blocks.items():
            uses = [use for replica_uses in take_uses(block.layer) for use in replica_uses]
            if (
                uses
                and id(self.kernels[index]) in trained
                and (len(block.shapes[0]) == 3 or _is_per_sample(uses[0].inputs))
            ):
                calls[index] = [(use.inputs, use.gradient) for use in uses]
        return calls

    def is_due(self, layers: Collection[int]) -> tf.Tensor:
        return tf.reduce_any(
            (self._curvature.steps() % self._every_steps == 0)
            & [index in layers for index in self._blocks]
        )

    def sums(
        self, layer: int, calls: Sequence[tuple[tf.Tensor, tf.Tensor]], loss_scale: tf.Tensor
    ) -> list[tf.Tensor]:
        block = self._blocks[layer]
        if not calls:
            return [fold(tf.zeros(shape)) for shape in [*block.shapes, []]]
        sums = block.sums([Use(*call) for call in calls], 1 / loss_scale)
        return [fold(term) for term in sums]

    @contextlib.contextmanager
    def using(self, sums: FactorSums) -> Iterator[None]:
        self._curvature.staged = sums
        try:
            yield
        finally:
            self._curvature.staged = None


def _is_per_sample(indices: tf.Tensor) -> bool:
    """Returns whether an embedding's indices belong to samples; False for position indices.

    A pipeline stage is traced with an unknown batch size, so the indices of samples have an unknown
    first dimension.
    """
    return indices.shape[0] is None and indices.op.type != "Range"
