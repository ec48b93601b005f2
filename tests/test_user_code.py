"""Whose code a source file is."""

import concurrent.futures
import contextlib
import os

import pytest

from tfdist.graph.user_code import Owner, owner_of_file

FILES = {
    "module": (contextlib.__file__, Owner.PYTHON),
    "subpackage": (concurrent.futures.__file__, Owner.PYTHON),
    "installed": (f"{os.path.dirname(os.__file__)}/site-packages/json/model.py", Owner.USER),
    "script": ("random.py", Owner.USER),
}


@pytest.mark.parametrize("name", FILES)
def test_only_the_standard_library_belongs_to_python(name):
    path, owner = FILES[name]
    assert owner_of_file(path) is owner
