"""Each program trains on two ranks as in plain Keras, with most of its work on shards.

TFDIST_TEST_ONLY=simclr,vae selects programs. TFDIST_TEST_REPORT names a file, to which a line of
JSON is appended for each program.
"""

import functools
import importlib
import json
import os
import traceback

import keras
import numpy as np
import pytest

import tfdist
from tests.programs import CATEGORIES
from tests.support.harness import Layout, run_on_ranks
from tests.support.references import plain_reference
from tfdist._compat.keras_version import KERAS_3

pytestmark = pytest.mark.skipif(not KERAS_3, reason="the programs are written for Keras 3")

# These programs must be equal too, but may do most of their work on every rank.
MAY_BE_REPLICATED = {
    "graph_attention",  # computes all nodes, whatever the batch
    "message_passing",  # its batch is one packed graph
    "switch_transformer",  # an expert's input mixes the tokens of all samples
}
TIMEOUT_S = 400
_CATEGORY = "TFDIST_TEST_CATEGORY"
_REPORT = "TFDIST_TEST_REPORT"


def programs_of(category):
    # Keras 2 cannot import these modules.
    return importlib.import_module(f"tests.programs.{category}").PROGRAMS


def selected_programs(category):
    names = os.environ.get("TFDIST_TEST_ONLY")
    if not names:
        return programs_of(category)
    return [program for program in programs_of(category) if program.__name__ in names.split(",")]


def run_seeded(program):
    keras.utils.set_random_seed(1)
    return program()


def assert_same_result(actual, expected):
    assert actual.keys() == expected.keys(), actual.keys() ^ expected.keys()
    for name, value in expected.items():
        tolerance = 1e-5
        if name.startswith("optimizer"):
            # Only Adam's moments show a wrongly scaled gradient, and they can be far below 1e-5.
            tolerance = 2e-4 * np.abs(value).max()
        np.testing.assert_allclose(
            actual[name], value, rtol=1e-5, atol=tolerance, equal_nan=False, err_msg=name
        )


def write_report(name, is_equal, reports):
    line = {
        "program": name,
        "equal": is_equal,
        "mode": [report.mode for report in reports],
        "sharded_fraction": [round(float(report.sharded_fraction), 3) for report in reports],
        "gathers": [report.gathers for report in reports],
        "reason": [report.reason for report in reports],
    }
    with open(os.environ[_REPORT], "a") as file:
        print(json.dumps(line), file=file)


def check_program(strategy, program, expected):
    """Trains a program and checks its result. This is a collective: every rank must call it."""
    partitioning = strategy.extended.runner.partitioning
    earlier_reports = len(partitioning.reports)
    is_equal = False
    try:
        assert_same_result(run_seeded(program), expected)
        is_equal = True
    finally:
        reports = partitioning.reports[earlier_reports:]
        if strategy.rank == 0 and os.environ.get(_REPORT):
            write_report(program.__name__, is_equal, reports)

    assert reports, "no step was reported"
    if program.__name__ not in MAY_BE_REPLICATED:
        assert all(report.sharded_fraction > 0.5 for report in reports), reports


def check_category():
    """Checks a category's programs. This is a collective: every rank must call it."""
    strategy = tfdist.distribute(sync_batch_norm=True, global_randomness=True)
    failures = {}
    for program in selected_programs(os.environ[_CATEGORY]):
        name = program.__name__
        try:
            expected = plain_reference(("program", name), functools.partial(run_seeded, program))
            check_program(strategy, program, expected)
        except Exception:
            failures[name] = f"--- {name}\n{traceback.format_exc()}"
            # The log keeps the failure if a later program hangs.
            print(failures[name], flush=True)
    assert not failures, "\n".join([f"Failed: {', '.join(failures)}", *failures.values()])


@pytest.mark.slow
@pytest.mark.timeout(TIMEOUT_S + 60)
@pytest.mark.parametrize("category", CATEGORIES)
def test_programs_equal_plain_keras(category):
    if not selected_programs(category):
        pytest.skip("TFDIST_TEST_ONLY names no program of this category")
    environ = {_CATEGORY: category}
    if os.environ.get(_REPORT):
        # Ranks have another working directory.
        environ[_REPORT] = os.path.abspath(os.environ[_REPORT])
    run_on_ranks(check_category, Layout(2, 1, "mpi"), TIMEOUT_S, environ)


def test_at_most_five_of_forty_programs_may_be_replicated():
    names = set()
    for category in CATEGORIES:
        names.update(program.__name__ for program in programs_of(category))
    assert len(names) >= 40
    assert MAY_BE_REPLICATED <= names
    assert len(MAY_BE_REPLICATED) <= 5
