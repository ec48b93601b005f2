"""Helpers that read a dataset's batches, and join the shards of all ranks."""

import numpy as np
import tensorflow as tf

from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.data.batches import pad_to_longest
from tfdist.data.datasets.global_input import GlobalInput


def batches_of(make):
    tf.random.set_seed(1)
    return [tf.nest.map_structure(_values, batch) for batch in make()]


def joined_batches(make, size, num_local):
    """The batches of all ranks, from the batch sources that they would have."""
    ranks = []
    for rank in range(size):
        tf.random.set_seed(1)
        source = GlobalInput(
            make(), World(rank, Topology(tuple(map(str, range(size))), (num_local,) * size))
        )
        elements = [
            element if source.elements == "fingerprinted shards" else (0, element)
            for element in source.dataset
        ]
        ranks.append(
            [
                (int(fingerprint), shards if num_local > 1 else (shards,))
                for fingerprint, shards in elements
            ]
        )
    for step in zip(*ranks, strict=True):
        assert len({fingerprint for fingerprint, _ in step}) == 1
        shards = [step[rank][1][local] for rank in range(size) for local in range(num_local)]
        if source.padding:
            longest = max(shard.shape[1] for shard in shards)
            shards = [
                pad_to_longest(
                    (shard,), source.padding, lambda _, size=longest: tf.constant(size, tf.int64)
                )[0]
                for shard in shards
            ]
        yield tf.nest.map_structure(_join, *shards)


def _values(component):
    if isinstance(component, tf.SparseTensor):
        return tf.sparse.to_dense(component).numpy().tolist()
    return component.to_list() if isinstance(component, tf.RaggedTensor) else component.numpy()


def _join(*shards):
    samples = list(map(_values, shards))
    if isinstance(samples[0], list):
        return sum(samples, [])
    return np.concatenate(samples) if samples[0].ndim else samples[0]
