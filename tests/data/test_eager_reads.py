import collections

import numpy as np
import pytest
import tensorflow as tf

from tfdist.data.datasets.eager_reads import dense_reader

Pair = collections.namedtuple("Pair", "x y")
ELEMENTS = {
    "tensor": lambda n: n,
    "tuples": lambda n: (n + 1, (tf.cast(n, tf.float32), tf.strings.as_string(n))),
    "unsorted_dict": lambda n: ({"z": n, "a": n + 1, "m": (n + 2, n + 3)}, n + 4),
    "named_tuple": lambda n: Pair(n, n + 1),
    "none": lambda n: (n, None),
    "ragged": lambda n: {"rows": tf.ragged.range(n), "n": n},
}


@pytest.mark.every_stack
@pytest.mark.parametrize("name", ELEMENTS)
def test_batches_and_their_end_are_those_of_get_next(name):
    dataset = tf.data.Dataset.range(5).batch(2).map(ELEMENTS[name])
    read = dense_reader(iter(dataset))
    # The text shows the types, the order of keys, the dtypes and the values.
    assert [repr(read()) for _ in range(3)] == list(map(repr, dataset))
    with pytest.raises(tf.errors.OutOfRangeError):
        read()


def test_a_traced_function_reads_in_each_call():
    read = tf.function(dense_reader(iter(tf.data.Dataset.range(3))))
    np.testing.assert_array_equal([read(), read()], [0, 1])
