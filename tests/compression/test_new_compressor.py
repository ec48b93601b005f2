"""A new compressor is one new file and one line of registration."""

import numpy as np
import pytest
import tensorflow as tf

import tfdist
from tests.compression.rounding import RoundingCompressor
from tests.support.comm.reducers.reducers import place_ranks, sum_over_replicas
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist.compression import COMPRESSORS
from tfdist.errors import InvalidArgumentError


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_strategy_uses_a_registered_compressor():
    with refused(InvalidArgumentError, compression="rounding"):
        tfdist.HierarchicalStrategy(compression="rounding")
    with pytest.MonkeyPatch.context() as monkeypatch:
        place_ranks(monkeypatch, per_host=1)
        monkeypatch.setitem(COMPRESSORS, "rounding", RoundingCompressor)
        strategy = tfdist.HierarchicalStrategy(compression="rounding")
    gradients = np.random.default_rng(0).uniform(-10, 10, (2, 64, 129)).astype("float32")
    ((total,),) = sum_over_replicas(strategy, [tf.constant(gradients)])
    np.testing.assert_array_equal(total, gradients.round().sum(0))
