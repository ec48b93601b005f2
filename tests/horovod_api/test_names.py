"""Each public name of Horovod works, or is refused by name."""

import importlib
import inspect

import pytest

import tfdist.horovod as horovod
from tests.horovod_api.names import public_names, stored
from tfdist.errors import UnsupportedError

NAMES = stored()


def answer(statement):
    """Returns the name that a statement was refused for; None if it ran."""
    try:
        exec(statement, {})
    except UnsupportedError as error:
        if not isinstance(error, ImportError | AttributeError):  # which scripts catch
            raise
        return error.received["name"]
    return None


@pytest.mark.every_stack
@pytest.mark.parametrize("module", NAMES, ids=lambda module: module.partition(".")[2])
def test_each_name_works_or_is_refused_by_name(module):
    if refused := answer(f"import tfdist.{module}"):
        assert refused in module.split(".")
        return
    # A subpackage becomes an attribute only when it is imported, as in Horovod.
    importlib.import_module("tfdist.horovod.tensorflow.keras")
    for name in NAMES[module]:
        by_attribute = answer(f"import tfdist.{module} as hvd; hvd.{name}")
        assert by_attribute in (None, name)
        assert answer(f"from tfdist.{module} import {name}") == by_attribute


def test_no_helper_shows_among_the_names():
    allowed = {"run"}.union(*NAMES.values())
    for module in NAMES:
        if not answer(f"import tfdist.{module}"):
            ours = importlib.import_module(f"tfdist.{module}")
            for name in public_names(ours):
                assert name in allowed, module
                if inspect.ismodule(value := getattr(ours, name)):
                    assert value.__name__.removeprefix("tfdist.") in NAMES


def test_the_other_packages_are_refused_by_name():
    for name in ("data", "mxnet", "ray", "spark", "torch"):
        assert answer(f"import tfdist.horovod.{name}") == name
    assert horovod.__version__ == "0.28.1"


def test_a_name_that_horovod_lacks_fails_as_usual():
    with pytest.raises(ImportError, match="cannot import name"):
        answer("from tfdist.horovod.tensorflow.mpi_ops import all_reduce")
