import configparser
import importlib
import pathlib
import unittest
from unittest import mock

import keras
import pytest
import tensorflow as tf

import tfdist
from tests.support.errors import refused
from tests.support.harness import Layout, on_ranks
from tfdist._compat.versions import check_versions, name_stack, STACKS
from tfdist.errors import LaunchError
from tfdist.strategy import assembly

SETUP = (pathlib.Path(__file__).parents[2] / "setup.cfg").read_text()


@pytest.mark.parametrize(
    ("tensorflow", "keras", "stack"),
    [
        ("2.18.0", "3.8.0", "current"),
        ("2.19.1", "3.10.0", "current"),
        ("2.21.0", "3.15.0", "current"),
        ("2.22.1", "3.16.0", "current"),
        ("2.15.1", "2.15.0", "addons"),
        ("2.23.0", "3.16.0", "newer"),
        ("2.21.0", "3.17.0", "newer"),
        ("3.0.0rc1", "4.0", "newer"),
        ("2.17.1", "3.16.0", "unknown"),
        ("2.23.0", "3.7.0", "unknown"),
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


@pytest.mark.parametrize("extra", ["tensorflow", "tensorflow-cpu", "gpu"])
def test_extras_accept_the_oldest_supported_versions(extra):
    setup = configparser.ConfigParser()
    setup.read_string(SETUP)
    *requirements, numpy = setup["options.extras_require"][extra].split()
    assert numpy == "numpy<2.6"
    for requirement, (oldest, _) in zip(requirements, STACKS["current"].values(), strict=True):
        assert f">={oldest},<" in requirement
    # `tfdist check` recommends `gpu` when TensorFlow finds no GPU, as the wheel of 2.21 does.
    assert ("!=2.21.*" in requirements[0]) == (extra == "gpu")


@pytest.mark.parametrize(
    ("tensorflow", "keras_version"),
    [("2.18.0", "3.7.0"), ("2.15.1", "3.8.0"), ("2.12.0", "2.12.0")],
)
def test_distribute_refuses_versions_that_cannot_work(tensorflow, keras_version, monkeypatch):
    monkeypatch.setattr(tf, "__version__", tensorflow)
    monkeypatch.setattr(keras, "__version__", keras_version)
    with refused(LaunchError, tensorflow=tensorflow, keras=keras_version):
        tfdist.distribute()


def test_untested_versions_are_not_refused():
    check_versions("2.17.1", "3.15.0")
    check_versions("2.16.2", "2.16.0")
    check_versions("2.14.0", "2.14.0")


def test_a_failed_import_names_an_old_tensorflow(monkeypatch):
    monkeypatch.delitem(vars(tfdist), "distribute", raising=False)  # cached by an earlier test
    with mock.patch.object(importlib, "import_module", side_effect=ImportError):
        with pytest.raises(ImportError):
            tfdist.distribute()
        with (
            mock.patch.object(tf, "__version__", "2.10.1"),
            refused(LaunchError, tensorflow="2.10.1"),
        ):
            tfdist.distribute()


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
