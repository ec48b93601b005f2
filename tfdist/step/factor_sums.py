"""The interface between K-FAC and a pipeline, which sees one micro-batch at a time.

Layers are identified by the index of their kernel among the optimizer's variables.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple, Protocol, TypeAlias

import tensorflow as tf

LayerCalls: TypeAlias = dict[int, list[tuple[tf.Tensor, tf.Tensor]]]
"""The input and the output gradient of each call of each layer."""


class FactorSums(NamedTuple):
    """The sums from which K-FAC computes its factors, for one optimizer update in a pipeline.

    An update covers all stages that this rank runs. In an asynchronous schedule, each stage has an
    update of its own instead.

    Attributes:
        sums: For each layer of those stages, the terms from `Factors.sums`, added up over the
            micro-batches.
        samples: The number of samples in those micro-batches.
    """

    sums: Mapping[int, Sequence[tf.Tensor]]
    samples: tf.Tensor
    stepped: Collection[int]  # the layers whose step counts advance
    # Maps this rank's inner product to the one that `kl_clip` bounds.
    sum_products: Callable[[tf.Tensor], tf.Tensor]
    # The layers that this rank updates in a pipeline over ranks, whose sums are already reduced.
    owned: Collection[int] | None = None
    uncounted: Collection[int] = ()  # tied layers whose inner product another rank adds


class Factors(Protocol):
    """What K-FAC offers a pipeline."""

    kernels: dict[int, tf.Variable]

    def take_calls(self, variables: Sequence[tf.Variable]) -> LayerCalls:
        """Returns the calls of these variables' layers in the last traced backward pass."""

    def is_due(self, layers: Collection[int]) -> tf.Tensor:
        """Returns whether the next update of these layers needs sums."""

    def sums(
        self, layer: int, calls: Sequence[tuple[tf.Tensor, tf.Tensor]], loss_scale: tf.Tensor
    ) -> list[tf.Tensor]:
        """Returns the terms of a layer's factors, or zeros if there are no calls.

        The terms add up over micro-batches and ranks.
        """

    def using(self, sums: FactorSums) -> AbstractContextManager[None]:
        """Returns the context of an update."""
