import pathlib
import unittest
from unittest import mock

import pytest

import tfdist
from tests.harness import Layout, on_ranks
from tfdist._compat.versions import name_stack, STACKS
from tfdist.strategy import assembly

SETUP = (pathlib.Path(__file__).parents[2] / "setup.cfg").read_text()


@pytest.mark.parametrize(
    ("tensorflow", "keras", "stack"),
    [
        ("2.21.0", "3.15.0", "current"),
        ("2.22.1", "3.16.0", "current"),
        ("2.15.1", "2.15.0", "addons"),
        ("2.23.0", "3.16.0", "newer"),
        ("2.21.0", "3.17.0", "newer"),
        ("3.0.0rc1", "4.0", "newer"),
        ("2.20.0", "3.16.0", "unknown"),
        ("2.23.0", "3.14.0", "unknown"),
        ("2.15.1", "3.15.0", "unknown"),
    ],
)
def test_stack(tensorflow, keras, stack):
    assert name_stack({"tensorflow": tensorflow, "keras": keras}) == stack


def test_nothing_installed():
    assert name_stack({}) == "unknown"


def test_what_is_installed_is_what_is_tested():
    for package, (oldest, newest) in STACKS["current"].items():
        above = ".".join([*newest.split(".")[:-1], str(int(newest.split(".")[-1]) + 1)])
        assert f"    {package}>={oldest},<{above}\n" in SETUP
        assert f"{package}=={oldest}." in SETUP or f"{package}-cpu=={oldest}." in SETUP


@pytest.mark.slow
@on_ranks(Layout(1, 1))
def test_newer_versions_are_warned_of_and_work():
    newer = {"tensorflow": "2.99.0", "keras": "3.99.0"}
    with (
        mock.patch.object(assembly, "versions", return_value=newer),
        unittest.TestCase().assertLogs("tfdist.strategy") as logs,
    ):
        assert tfdist.HierarchicalStrategy().size == 1
    assert "tested with older versions" in logs.output[0]
    assert "2.99.0" in logs.output[0]
