"""Ranks agree on later iterators over `shuffle().repeat()`, however far each has read ahead."""

import itertools
import os
from unittest import mock

import keras
import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.data.counting import Interrupt, Interrupted, parse, text_files
from tests.data.shards import samples_of, shards_by_epoch, tiny_model, with_targets
from tests.support.harness import Layout, on_ranks
from tfdist.callbacks._parts.shuffle_state import ShuffleState
from tfdist.data.datasets.iteration_count import uncounted_iterator

Dataset = tf.data.Dataset
TWO = Layout(2, 1, "tensorflow")

pytestmark = pytest.mark.slow


def add_noise(sample, seed):
    return sample + 12 * tf.random.stateless_uniform([], seed, 0, 99, tf.int64)


def pipelines():
    numbers = Dataset.range(12)
    files = Dataset.list_files(text_files(3, 3, 3, 3))
    images, masks = (numbers.shuffle(12, seed=1).repeat() for _ in range(2))
    return {
        "samples": numbers.shuffle(12).repeat().map(abs).batch(4),
        "batches": numbers.map(abs).shuffle(12).batch(4, True).map(abs).repeat().prefetch(2),
        "cached": numbers.map(abs).cache().shuffle(12).repeat().batch(4),
        "files": tf.data.TextLineDataset(files).map(parse).repeat().batch(4),
        "paired": Dataset.zip((images, masks)).map(lambda one, other: 2 * one - other).batch(4),
        "augmented": numbers.apply(tfdist.data.augment(add_noise, seed=1)).repeat().batch(4),
    }


@pytest.mark.every_stack
@on_ranks(TWO)
def test_later_iterators_agree_and_are_shuffled_anew():
    strategy = tfdist.distribute()
    for name, data in pipelines().items():
        distributed = strategy.experimental_distribute_dataset(data)
        passes = []
        for _ in range(4):
            # Rank 1 reads further, as its prefetching may.
            shards = list(itertools.islice(iter(distributed), 3 + 9 * strategy.rank))
            passes.append(np.ravel(strategy.all_gather_object(np.array(shards[:3]))))
            assert sorted(passes[-1] % 12) == list(range(12)), name
        assert len(set(map(tuple, passes))) > 2, name
        if name in ("samples", "batches"):
            assert distributed._source.for_next_iterator().plan.is_sharded, name


def endless(seed):
    return Dataset.range(12).shuffle(12, seed=seed).repeat().map(with_targets).batch(4)


@pytest.mark.skipif(not hasattr(keras, "ops"), reason="Keras 2 reads within its graph")
@on_ranks(TWO)
def test_a_second_fit_and_its_validations_agree_and_resume_exactly():
    strategy = tfdist.distribute()
    folder = strategy.broadcast_object(os.path.join(os.environ["TMPDIR"], "checkpoints"))
    model = tiny_model()
    expected = [int(x) for batch, _ in endless(1).take(3) for x in batch[:, 0]]

    def train(*callbacks):
        data, validation = endless(1), endless(2)
        (first,) = shards_by_epoch(model, data, 1, steps_per_epoch=3)
        assert samples_of(first) == expected
        model.evaluate(validation, steps=2, verbose=0)
        for dataset in (data, validation) * strategy.rank:  # as if rank 1 had prefetched more
            list(uncounted_iterator(dataset.take(9)))
        arguments = {"steps_per_epoch": 4, "validation_data": validation, "validation_steps": 2}
        return shards_by_epoch(model, data, 4, callbacks=callbacks, **arguments)

    def resume():
        return tfdist.callbacks.CheckpointAndResume(folder, every_steps=1, background=False)

    whole = train()
    assert len({str(epoch[4:]) for epoch in whole}) == 4
    with mock.patch.object(ShuffleState, "_warn", side_effect=AssertionError):
        with pytest.raises(Interrupted):
            train(resume(), Interrupt(10))
        resumed = train(resume())
    assert resumed[-1] == whole[-1]
    assert resumed[-2][-3:] == whole[-2][-3:]
