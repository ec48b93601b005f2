"""Every built-in layer gives the same values and gradients on shards."""

import inspect

import keras
import pytest

from tests.spmd.layer_cases import EXCLUDED, LAYERS
from tfdist._compat.keras_version import KERAS_3

pytestmark = [
    pytest.mark.skipif(not KERAS_3, reason="the cases are written for Keras 3"),
    # Recurrent layers of Keras 3.16 use a mask, but warn that they do not pass it on.
    pytest.mark.filterwarnings("ignore:Layer .* was passed an input with a mask:UserWarning"),
]

# Deleting all rules of these cases in one test would take over half of its time limit.
LONG_CASES = [
    "RandAugment",
    "LSTM-dropout",
    "GRU-dropout",
    "Bidirectional",
    "Bidirectional-mask",
    "ConvLSTM1D",
]
NUM_PARTS = 3


@pytest.mark.slow
@pytest.mark.parametrize(("case", "variant"), LAYERS.parameters())
def test_equal_on_shards(case, variant):
    LAYERS.check(case, variant)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("case", [case for case in LAYERS.cases if case not in LONG_CASES])
def test_equal_with_one_rule_deleted(case):
    LAYERS.check_without_each_rule(case)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("part", range(NUM_PARTS))
@pytest.mark.parametrize("case", LONG_CASES)
def test_long_case_equal_with_one_rule_deleted(case, part):
    LAYERS.check_without_each_rule(case, part, NUM_PARTS)


def test_every_layer_has_a_case():
    classes = inspect.getmembers(keras.layers, inspect.isclass)
    names = [name for name, member in classes if issubclass(member, keras.layers.Layer)]
    assert "Dense" in names
    assert LAYERS.uncovered(names, EXCLUDED) == []
