"""The partial reads of all ranks add up to what one process reads."""

import numpy as np
import pytest

from tfdist.cluster.topology import Topology
from tfdist.cluster.world import World
from tfdist.data.python.grain_batches import read_grain
from tfdist.data.python.partial_reads import FINGERPRINT_KEY, ShardReader, SHARDS_KEY

grain = pytest.importorskip("grain", reason="grain is not installed in this environment")

from tests.data.grain_sources import Double, Numbers, WithNoise  # noqa: E402

COUNT = 407
LAYOUTS = ((1, 2), (2, 1), (2, 2), (3, 1))


def samples(source):
    return grain.MapDataset.source(source).seed(3).shuffle().map(Double()).random_map(WithNoise())


def loader(source, workers=0, epochs=1, **kwargs):
    sampler = grain.samplers.IndexSampler(COUNT, shuffle=True, seed=2, num_epochs=epochs)
    operations = [Double(), WithNoise(), grain.transforms.Batch(40, **kwargs)]
    return grain.DataLoader(
        data_source=source, sampler=sampler, operations=operations, worker_count=workers
    )


PARTIAL_READS = {
    "batch": lambda source: samples(source).batch(40),
    "drop_remainder": lambda source: samples(source).batch(40, drop_remainder=True),
    "fewer samples than replicas": lambda source: samples(source)[:41].batch(40),
    "repeat": lambda source: samples(source).batch(40).repeat(2),
    "repeat before": lambda source: samples(source).repeat(2).batch(40),
    "batches in another order": lambda source: (
        samples(source).batch(40).shuffle(seed=1)[1:8].repeat(2)
    ),
    "DataLoader": loader,
    "DataLoader, drop_remainder": lambda source: loader(source, epochs=2, drop_remainder=True),
    "DataLoader, 2 workers": lambda source: loader(source, workers=2),
}
WHOLE = {
    "no batches": samples,
    "map of batches": lambda source: samples(source).batch(40).map(lambda batch: batch),
    "custom batch function": lambda source: samples(source).batch(40, batch_fn=list),
    "iterable": lambda source: samples(source).batch(40).to_iter_dataset(),
    "DataLoader without batches": lambda source: grain.DataLoader(
        data_source=source, sampler=grain.samplers.SequentialSampler(COUNT), operations=[Double()]
    ),
    "no grain": lambda source: [1, 2],
}


@pytest.mark.slow(
    except_for=["(2, 1)-repeat", "(2, 2)-DataLoader", "(2, 2)-fewer samples than replicas"]
)
@pytest.mark.parametrize("kind", PARTIAL_READS)
@pytest.mark.parametrize("layout", LAYOUTS, ids=str)
def test_grain_is_read_in_part(kind, layout):
    size, num_local = layout
    if "workers" in kind and layout != (2, 1):
        pytest.skip("starting workers takes seconds")
    source = Numbers(COUNT)
    expected = list(PARTIAL_READS[kind](Numbers(COUNT)))
    topology = Topology(tuple(map(str, range(size))), (num_local,) * size)
    batches = read_grain(PARTIAL_READS[kind](source))
    assert len(batches) == len(expected)
    ranks = [ShardReader(batches, World(rank, topology)) for rank in range(size)]
    for index, global_batch in enumerate(expected):
        rank_batches = [rank[index] for rank in ranks]
        assert len({int(shard[FINGERPRINT_KEY][0]) for shard in rank_batches}) == 1
        shards = [
            rank_batches[rank][SHARDS_KEY][local]
            for rank in range(size)
            for local in range(num_local)
        ]
        for mine, other in zip(zip(*shards, strict=True), global_batch, strict=True):
            np.testing.assert_array_equal(np.concatenate(mine), other)
    num_samples = sum(len(labels) for _, labels in expected)
    assert len(source.fetched) <= 1.05 * num_samples + size * num_local


@pytest.mark.parametrize("kind", WHOLE)
def test_what_cannot_be_read_in_part(kind):
    assert read_grain(WHOLE[kind](Numbers(COUNT))) is None


def test_other_seeds_give_other_facts():
    facts = [
        read_grain(grain.MapDataset.range(9).shuffle(seed=seed).batch(4)).facts for seed in (1, 2)
    ]
    assert facts == [{"elements": 3, "shuffle seeds": [1]}, {"elements": 3, "shuffle seeds": [2]}]
