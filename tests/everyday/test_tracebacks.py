"""Errors read as in plain Keras. `pytest -s` prints the lengths of both tracebacks."""

import os
import re

import keras
import pytest

import tfdist
from tests.everyday import mistakes
from tests.support.harness import (
    Layout,
    on_ranks,
    run_on_ranks,
)
from tests.support.references import plain_reference
from tests.support.steps import KERAS_3

pytestmark = pytest.mark.skipif(not KERAS_3, reason="the programs are written for Keras 3")


def user_lines(text):
    return re.findall(r'mistakes.py", line (\d+)', text)


def check_traceback():
    mistake = getattr(mistakes, os.environ["MISTAKE"])
    kind, expected = plain_reference(mistake.__name__, lambda: mistakes.error_of(mistake))
    tfdist.distribute()
    actual_kind, actual = mistakes.error_of(mistake)
    lengths = len(actual.splitlines()), len(expected.splitlines())
    print(f"{mistake.__name__}: {lengths[0]} lines against {lengths[1]}")
    both = f"{actual}\nIn plain Keras:\n{expected}"
    assert actual_kind == kind, both
    line = user_lines(expected)[-1]
    assert 1 <= user_lines(actual).count(line) <= user_lines(expected).count(line), both
    assert lengths[0] <= lengths[1] + 5, both


@pytest.mark.slow(except_for=["index_out_of_range"])
@pytest.mark.parametrize("name", [mistake.__name__ for mistake in mistakes.MISTAKES])
def test_a_mistake_reads_as_in_plain_keras(name):
    output = run_on_ranks(check_traceback, Layout(2, 1, "mpi"), 120, {"MISTAKE": name})
    (lengths, *_) = re.findall(rf"{name}: .*", output)
    assert "lines" in lengths
    print(lengths)


@on_ranks(Layout(1, 2))
def test_the_switch_of_keras_shows_our_frames():
    tfdist.distribute()
    assert "step/runner.py" not in mistakes.error_of(mistakes.typo_in_step)[1]
    keras.config.disable_traceback_filtering()
    assert "step/runner.py" in mistakes.error_of(mistakes.typo_in_step)[1]
