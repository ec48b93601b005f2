"""Runs a function in a process that never imports tfdist."""

import os
import pickle
import subprocess
import sys
import tempfile

import numpy as np

import tfdist
from tests.references import once

_PROGRAM = """
import pickle, runpy, sys
path, name, result, *arguments = sys.argv[1:]
value = runpy.run_path(path)[name](*arguments)
assert "tfdist" not in sys.modules
with open(result, "wb") as file:
    pickle.dump(value, file)
"""


def in_plain_keras(function, *arguments):
    """What a module-level function returns for some strings; computed once for all ranks and
    layouts.
    """
    path = function.__code__.co_filename

    def compute():
        environ = {name: value for name, value in os.environ.items() if name != "TF_CONFIG"}
        with tempfile.NamedTemporaryFile() as result:
            command = [
                sys.executable,
                "-c",
                _PROGRAM,
                path,
                function.__name__,
                result.name,
                *arguments,
            ]
            subprocess.run(command, check=True, env=environ)
            return pickle.load(result)

    return once((path, function.__name__, arguments), compute)


def assert_matches_plain_keras(run, *names, **options):
    """Compares the lists of arrays that `run` returns by name, each relative to its largest
    element.
    """
    expected = in_plain_keras(run, *names)
    with tfdist.HierarchicalStrategy(**options).scope():
        actual = run(*names)
    differences = {}
    for name in names:
        for index, (array, reference) in enumerate(zip(actual[name], expected[name], strict=True)):
            assert np.shape(array) == np.shape(reference), (name, index)
            error = np.max(np.abs(np.subtract(array, reference)))
            if not error <= 1e-4 * np.max(np.abs(reference)):
                differences[name, index] = error, np.max(np.abs(reference))
    assert not differences, differences
