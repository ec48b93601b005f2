"""Compares the batches of `shards_by_epoch` with several passes of plain Keras."""

import numpy as np

from tests.data.shards import batches_of, samples_of

SAMPLES = 288
CLASSES = 6  # a multiple of both numbers of ranks, so that taking turns would separate them
BATCH = 24
PLAIN_PASSES = 16


def class_of(ids):
    return np.asarray(ids) % CLASSES


def imbalance(groups):
    """The mean distance of the classes in full batches or shards from an equal mixture."""
    size = max(map(len, groups))
    counts = [np.bincount(class_of(ids), minlength=CLASSES) for ids in groups if len(ids) == size]
    return np.abs(np.array(counts) / size - 1 / CLASSES).sum(1).mean() / 2


def mixtures(batches, num_ranks):
    """Of batches, of each rank's shards, and of the last batches of an epoch."""
    full = [batch for batch in batches if len(batch) == BATCH]
    shards = np.reshape(full, (len(full), num_ranks, -1)).swapaxes(0, 1).tolist()
    return [imbalance(full), max(map(imbalance, shards)), imbalance(full[-len(full) // 3 :])]


def has_whole_groups(batches):
    return all(set(batch) == {(i + SAMPLES) % (2 * SAMPLES) for i in batch} for batch in batches)


def assert_as_good(epochs, plain, num_ranks):
    ours = list(map(batches_of, epochs))
    members = [sorted(sum(batches, [])) for batches in plain]
    if all(other == members[0] for other in members):
        assert all(sorted(samples_of(epoch)) == members[0] for epoch in epochs), "other samples"
    else:
        assert all(len(set(samples_of(epoch))) == len(samples_of(epoch)) for epoch in epochs)

    if all(batches == plain[1] for batches in plain[1::4] + plain[2::4]):
        assert ours[1] == plain[1], "the batches of one process are fixed"
    elif len({str(batches) for batches in plain}) == len(plain):
        assert ours[0] != ours[1], "the order is that of the previous epoch"
    if all(sorted(batches) == sorted(plain[0]) for batches in plain):
        assert all(sorted(batches) == sorted(plain[0]) for batches in ours), "other members"
    if all(map(has_whole_groups, plain)):
        assert all(map(has_whole_groups, ours)), "a group is cut apart"

    expected = np.array([mixtures(batches, num_ranks) for batches in plain])
    found = np.mean([mixtures(batches, num_ranks) for batches in ours], 0)
    # A pipeline that hardly varies gets room for one sample in a few of its shards.
    bound = expected.max(0) + 3 * np.maximum(expected.std(0), 0.02)
    assert (found <= bound).all(), f"the classes are mixed less: {found} > {bound}"
