"""Every function of `keras.ops` gives the same values and gradients on shards."""

import inspect

import keras
import pytest

from tests.spmd.keras_ops_cases import EXCLUDED, OPS
from tfdist._compat.keras_version import KERAS_3

pytestmark = pytest.mark.skipif(not KERAS_3, reason="the cases are written for Keras 3")


@pytest.mark.slow
@pytest.mark.parametrize(("case", "variant"), OPS.parameters())
def test_equal_on_shards(case, variant):
    OPS.check(case, variant)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("case", list(OPS.cases))
def test_equal_with_one_rule_deleted(case):
    OPS.check_without_each_rule(case)


def function_names(module):
    """Returns the dotted names of the public functions of a module and its submodules."""
    names = []
    for name, member in vars(module).items():
        if name.startswith("_"):
            continue
        if inspect.ismodule(member):
            names += [f"{name}.{function}" for function in function_names(member)]
        elif callable(member):
            names.append(name)
    return names


def test_every_function_has_a_case():
    names = function_names(keras.ops)
    assert "image.resize" in names
    assert OPS.uncovered(names, EXCLUDED) == []
