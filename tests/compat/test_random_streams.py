"""Partitioning leaves each replica the random numbers that it drew in 1.1.0."""

import numpy as np

import tfdist
from tests.compat.random_streams import draw
from tests.support.harness import Layout, on_ranks
from tests.support.steps import KERAS_3, reports_of

# By seed: what random_streams.py prints with 1.1.0 and Keras 3.
RELEASED = {
    0: {
        "after an all-reduce": [1.287918, 0.344306],
        "after an update": [0.720265, -0.385115],
        "after statistics": [0.387693, 0.780092],
        "branch": [1.203534, 1.735571],
        "dropout": [2.798521, 4.535882],
        "first": [-0.02446, -0.493977],
        "own seed": [-0.085155, 0.22968],
        "uniform": [0.627134, 0.765383],
    },
    7: {
        "after an all-reduce": [0.286495, -0.302033],
        "after an update": [-1.236901, 0.805502],
        "after statistics": [-0.284064, 1.016891],
        "branch": [0.442268, -0.663371],
        "dropout": [3.969664, 8.146511],
        "first": [-0.268883, -0.876786],
        "own seed": [0.266044, 0.874208],
        "uniform": [0.738588, 0.816931],
    },
}


@on_ranks(Layout(1, 3))
def test_seeded_operations_draw_the_numbers_of_the_release():
    for seed, expected in RELEASED.items():
        if not KERAS_3:  # its dropout is stateful too, which shifts the later draws
            with tfdist.HierarchicalStrategy(partition_steps=False).scope():
                expected = draw(seed)
        strategy = tfdist.HierarchicalStrategy()
        with strategy.scope():
            actual = draw(seed)
        assert {report.mode for report in reports_of(strategy)} == {"partitioned"}
        for name, means in expected.items():
            np.testing.assert_allclose(actual[name], means, atol=1e-5, err_msg=name)
