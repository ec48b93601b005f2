"""The programs of small_steps.py give one process's values on every layout."""

import pytest

import tfdist
from tests.programs.small_steps import check_small_steps, EAGER, NOT_COMPILABLE
from tests.support.harness import Layout, on_ranks
from tests.support.references import compute_without_tfdist
from tfdist._compat.keras_version import KERAS_3

pytestmark = pytest.mark.skipif(not KERAS_3, reason="the programs are written for Keras 3")


@pytest.mark.slow
def test_expected_values_are_those_of_plain_keras():
    compute_without_tfdist(check_small_steps)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"), Layout(2, 2, "mpi"), Layout(3, 1, "mpi"))
def test_default_options():
    tfdist.distribute()
    check_small_steps()


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_xla():
    tfdist.distribute()
    check_small_steps(skip=NOT_COMPILABLE, jit_compile=True)


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_sharded_weights():
    tfdist.distribute(shard_weights=True)
    # The compatibility table rejects eager steps on sharded weights.
    check_small_steps(skip=EAGER)
