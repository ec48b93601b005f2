"""A plain reference must be out of reach of tfdist and of the process that asks for it."""

import os
from unittest import mock

import keras
import numpy as np
import pytest

import tfdist
from tests.support.harness import Layout, on_ranks
from tests.support.plain_process import Placeholder
from tests.support.references import compute_without_tfdist, plain_reference
from tests.support.training import assert_equal_on_all_ranks


def rectify():
    return float(keras.layers.ReLU()(np.array([-1.0]))[0])


def source_of_fit():
    return keras.Model.fit.__code__.co_filename


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_a_patch_in_the_caller_cannot_reach_the_reference():
    strategy = tfdist.distribute()
    with mock.patch.object(keras.layers.ReLU, "call", lambda self, inputs: inputs):
        assert rectify() == -1
        assert plain_reference("patched layer", rectify) == 0

    assert source_of_fit().startswith(tfdist.__path__[0])
    assert not plain_reference("patched fit", source_of_fit).startswith(tfdist.__path__[0])

    # One process has computed it for both ranks.
    assert_equal_on_all_ranks(strategy, [np.array([plain_reference("process", os.getpid)])])


@pytest.mark.slow
def test_a_plain_reference_cannot_use_tfdist():
    with pytest.raises(RuntimeError, match=r"used tfdist\.optimizers\.LARS"):
        compute_without_tfdist(lambda: tfdist.optimizers.LARS(0.1))


def test_a_subclass_of_a_placeholder_can_be_defined_but_not_used():
    class Custom(Placeholder("tfdist").sync.Sync):
        pass

    with pytest.raises(RuntimeError, match=r"used tfdist\.sync\.Sync"):
        Custom()
