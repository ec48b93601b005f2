"""A check of each collective of a subgroup."""

import numpy as np
import tensorflow as tf


def check_subgroup(group, ranks, rank):
    """Checks each collective of the subgroup of `ranks`, in a graph."""
    index = ranks.index(rank)
    size = len(ranks)
    assert (group.rank, group.size) == (index, size)
    inputs = np.array([np.arange(2 * size) + 100 * member for member in ranks], "float32")
    matrices = inputs.reshape(size, size, 2)

    def run(collective, array):
        # Some collectives write to their input, so each gets a copy.
        name = f"{collective.__name__}_of_{size}"
        return tf.function(lambda tensor: collective(tensor, name))(tf.constant(array.copy()))

    np.testing.assert_array_equal(run(group.all_reduce, inputs[index]), inputs.sum(0))
    np.testing.assert_array_equal(run(group.all_gather, inputs[index]), inputs.ravel())
    np.testing.assert_array_equal(run(group.reduce_scatter, inputs[index]), matrices.sum(0)[index])
    np.testing.assert_array_equal(run(group.all_to_all, matrices[index]), matrices[:, index])
