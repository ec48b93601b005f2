"""Sums K-FAC's factors over the micro-batches of a stage, and over its replicas."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import NamedTuple, TypeAlias

import tensorflow as tf

from tfdist._compat.keras_version import keras
from tfdist._compat.variable_info import StageInfo
from tfdist._compat.variables import unwrap
from tfdist.pipeline.links import Backward
from tfdist.pipeline.stage_ranks import StageRanks
from tfdist.step.factor_sums import Factors, FactorSums, LayerCalls
from tfdist.step.model_partition import is_tied
from tfdist.step.runner import StepRunner

_ByLayer: TypeAlias = dict[int, list[tf.Tensor]]


class Sums(NamedTuple):
    """The factor sums and sample count of a batch so far."""

    layers: _ByLayer
    samples: tf.Tensor


class StageFactors:
    """Adds to the sums after each backward pass, so that K-FAC keeps no activations alive.

    Args:
        factors: The K-FAC factors of the optimizer.
        runner: The step runner of the strategy.
        variables: The variables of each of this rank's stages.
        seen: The layers whose calls these stages record.
        updates: The number of updates for each batch: 1, or in an asynchronous schedule one for
            each stage.
    """

    def __init__(
        self,
        factors: Factors,
        runner: StepRunner,
        variables: Mapping[int, Sequence[tf.Variable]],
        seen: set[int],
        updates: int,
    ) -> None:
        self._factors = factors
        self._runner = runner
        self._updates = updates
        self._kernels = factors.kernels
        self._owners = runner.updater if isinstance(runner.updater, StageRanks) else None
        if self._owners is not None and self._kernels:
            flags = self._owners.along.all_gather(
                tf.constant([float(i in seen) for i in self._kernels]), "tfdist.stage.layers"
            )
            seen = {
                index for index, flag in zip(itertools.cycle(self._kernels), flags.numpy()) if flag
            }
        held = {k: {id(unwrap(variable)) for variable in stage} for k, stage in variables.items()}
        self._layers = {
            k: [index for index in sorted(seen) if id(self._kernels[index]) in held[k]]
            for k in held
        }
        self._seen = seen

    def add(
        self,
        k: int,
        calls: LayerCalls,
        samples: tf.Tensor,
        back: Backward,
        earlier: Sums | None = None,
    ) -> Sums:
        """Returns the sums `earlier` with one more micro-batch of stage k added.

        Its samples are always counted, but its factors are added only if K-FAC is due to update
        them.
        """

        def terms(calls: LayerCalls) -> _ByLayer:
            return {
                index: self._factors.sums(index, calls.get(index, ()), back["scale"])
                for index in self._layers[k]
            }

        layers = before = terms({}) if earlier is None else earlier.layers
        counts = back["share"] > 0  # not once this pipeline's data has ended
        if before:
            is_due = counts & self._is_due(before)
            layers = tf.cond(
                is_due, lambda: tf.nest.map_structure(tf.add, before, terms(calls)), lambda: before
            )
        return Sums(
            layers,
            tf.where(counts, tf.cast(samples, tf.float32), 0.0)
            + (0.0 if earlier is None else earlier.samples),
        )

    def updating(self, stages: Mapping[int, Sums]) -> AbstractContextManager[None]:
        """Returns a context in which K-FAC takes its factors from the sums of `stages`.

        Run the optimizer's update of those stages within it.
        """
        layers = _ByLayer()
        owners = self._owners
        for index, terms in (item for stage in stages.values() for item in stage.layers.items()):
            layers[index] = list(map(tf.add, layers[index], terms)) if index in layers else terms
        sums = local = Sums(layers, stages[min(stages)].samples)
        if owners is None:
            return self._factors.using(FactorSums(*sums, layers, self._sum_products))
        if layers:
            sums = tf.cond(
                self._is_due(layers),
                functools.partial(self._all_reduce, owners, local),
                lambda: local,
            )
        # Step counts are replicated, so each rank also advances those of the others.
        others: set[int] = set()
        if min(self._layers) in stages:
            others = self._seen.difference(*self._layers.values())
        owned = [
            index
            for index in layers
            if self._runner.group.global_world.rank in StageInfo(self._kernels[index]).updaters
        ]
        group_rank = None if owners.is_sharded and owners.shards.rank else owners.group_rank
        uncounted = [
            index
            for index in owned
            if is_tied(self._kernels[index]) and StageInfo(self._kernels[index]).owner != group_rank
        ]
        return self._factors.using(
            FactorSums(*sums, {*layers, *others}, self._sum_products, owned, uncounted)
        )

    def _is_due(self, layers: Collection[int]) -> tf.Tensor:
        return self._factors.is_due(self._seen if self._updates == 1 else layers)

    def _all_reduce(self, owners: StageRanks, sums: Sums) -> Sums:
        untied = Sums(
            {
                index: terms
                for index, terms in sums.layers.items()
                if not is_tied(self._kernels[index])
            },
            sums.samples,
        )
        totals: Sums = tf.nest.pack_sequence_as(
            untied, owners.all_reduce_over_pipelines(tf.nest.flatten(untied))
        )
        for index in sorted(sums.layers.keys() - untied.layers.keys()):
            holders = owners.holders_of_tied(self._kernels[index])
            totals.layers[index] = holders.all_reduce_fused(sums.layers[index])
        return totals

    def _sum_products(self, product: tf.Tensor) -> tf.Tensor:
        """Sums K-FAC's inner product over the ranks that update together; all must call it.

        Stages that update separately get equal parts of `kl_clip`, so the bound holds for their
        sum.
        """
        owners = self._owners
        if owners is None:
            return self._runner.updater.sum_over_owners(product) * self._updates
        for ranks, is_needed in (
            (owners.shards, owners.is_sharded),
            (owners.along, self._updates == 1),
        ):
            if is_needed:
                product = tf.reduce_sum(
                    ranks.all_gather(tf.reshape(product, [1]), "tfdist.stage.products")
                )
        return product * self._updates


def shard_by_layer(model: keras.Model) -> None:
    """Assigns each bias to its kernel's ranks, since K-FAC preconditions both as one matrix."""
    for layer in model._flatten_layers():
        if (
            isinstance(layer, keras.layers.Dense | keras.layers.Conv2D)
            and getattr(layer, "bias", None) is not None
        ):
            if "_kernel" in vars(layer):
                kernel = layer._kernel
            else:
                kernel = getattr(layer, "kernel", layer.bias)
            StageInfo(unwrap(layer.bias)).updaters = StageInfo(unwrap(kernel)).updaters
