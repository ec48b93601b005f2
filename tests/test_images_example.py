"""The example that trains on a folder of images."""

import contextlib
import importlib
import io
import os
import sys

import pytest

from tests.support.harness import Layout, on_ranks, ROOT


@pytest.mark.slow
@on_ranks(Layout(2, 1, "mpi"))
def test_it_trains_and_tells_its_speed():
    sys.path.insert(0, str(ROOT / "examples"))
    images = importlib.import_module("images")
    images.IMAGES = 20
    sys.argv = ["images.py", "--epochs", "2", "--out", os.environ["TMPDIR"]]
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        images.main()
    print(printed.getvalue())
    is_chief = images.tfdist.distribute().is_chief
    assert ("images a second" in printed.getvalue()) == is_chief
