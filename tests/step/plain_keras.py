"""Compares named programs under a strategy with plain Keras."""

import numpy as np

import tfdist
from tests.support.references import plain_reference


def assert_matches_plain_keras(run, *names, **options):
    """Compares the lists of arrays that `run` returns by name, each relative to its largest
    element.
    """
    expected = plain_reference((run.__module__, names), lambda: run(*names))
    with tfdist.HierarchicalStrategy(**options).scope():
        actual = run(*names)
    differences = {}
    for name in names:
        for index, (array, reference) in enumerate(zip(actual[name], expected[name], strict=True)):
            assert np.shape(array) == np.shape(reference), (name, index)
            error = np.max(np.abs(np.subtract(array, reference)))
            if not error <= 1e-4 * np.max(np.abs(reference)):
                differences[name, index] = error, np.max(np.abs(reference))
    assert not differences, differences
