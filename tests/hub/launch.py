"""Starts a function of this package by name, so that pytest's own processes need not import
KerasHub, which is slow.
"""

import os
import types

from tests.support.harness import Layout, run_on_ranks

_CASE = "TFDIST_TEST_CASE"


def run_case(function, case="plain", ranks=2, timeout_s=240):
    """Runs "module.function", and returns its output.

    A case is names of features, joined by hyphens.
    """
    module, name = function.split(".")
    target = types.SimpleNamespace(__module__=f"tests.hub.{module}", __name__=name)
    return run_on_ranks(
        target, Layout(ranks, 1, "mpi" if ranks > 1 else "none"), timeout_s, {_CASE: case}
    )


def this_case():
    return os.environ[_CASE].split("-")
