"""The lists of tests in conftest.py: an entry whose test was renamed would select nothing,
unnoticed.
"""

import pathlib

import pytest

from tests.conftest import EVERY_STACK, NEWEST_STACK, OLDEST, ON_GPUS, ON_KERAS_HUB, QUICK


@pytest.mark.parametrize(
    "entry", sorted({*OLDEST, *QUICK, *EVERY_STACK, *NEWEST_STACK, *ON_GPUS, *ON_KERAS_HUB})
)
def test_it_names_a_test(entry):
    path, _, name = entry.partition("[")[0].partition("::")
    assert f"def {name}" in (pathlib.Path(__file__).parent / path).read_text()
