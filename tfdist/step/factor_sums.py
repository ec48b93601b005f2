"""The interface between K-FAC and a pipeline, which never has the layer inputs of a whole batch at
once.

Layers are identified by the index of their kernel among the optimizer's variables.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol, TypeAlias

import tensorflow as tf

LayerCalls: TypeAlias = dict[int, list[tuple[tf.Tensor, tf.Tensor]]]
"""The input and the output gradient of each call of each layer."""


class FactorSums(NamedTuple):
    """What K-FAC gets for one update of some stages."""

    sums: Mapping[int, Sequence[tf.Tensor]]
    samples: tf.Tensor
    stepped: Collection[int]  # the layers whose step counts advance
    # From this rank's inner product to the one that `kl_clip` bounds.
    sum_products: Callable[[tf.Tensor], tf.Tensor]
    # Over ranks, where sums are already reduced: the layers that this rank updates.
    owned: Collection[int] | None = None
    uncounted: Collection[int] = ()  # tied layers whose inner product another rank adds


class Factors(Protocol):
    """What K-FAC offers a pipeline."""

    kernels: dict[int, tf.Variable]

    def take_calls(self, variables: Sequence[tf.Variable]) -> LayerCalls:
        """The calls of these variables' layers in the backward pass that was just traced."""

    def is_due(self, layers: Collection[int]) -> tf.Tensor:
        """Whether the next update of these layers needs sums."""

    def sums(
        self, layer: int, calls: Sequence[tuple[tf.Tensor, tf.Tensor]], loss_scale: tf.Tensor
    ) -> list[tf.Tensor]:
        """The terms of a layer's factors, which add up over micro-batches and ranks; zeros without
        calls.
        """

    def using(self, sums: FactorSums) -> AbstractContextManager[None]:
        """The context of an update."""
