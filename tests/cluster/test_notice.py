"""Informational log lines are visible by default."""

import logging
import subprocess
import sys

import pytest

from tfdist.cluster.notice import notice

PROGRAM = """
import logging
from tfdist.cluster.notice import notice
{}
notice(logging.getLogger("tfdist.x"), "%s epochs", 3)
"""


@pytest.mark.parametrize(
    ("setup", "seen"),
    [
        ("", "3 epochs\n"),
        (
            "logging.basicConfig(level=logging.INFO, format='%(levelname)s %(message)s')",
            "INFO 3 epochs\n",
        ),
        ("logging.basicConfig()", ""),
    ],
)
def test_it_is_seen_unless_the_program_hides_it(setup, seen):
    program = [sys.executable, "-c", PROGRAM.format(setup)]
    assert subprocess.run(program, capture_output=True, text=True, check=True).stderr == seen


def test_it_is_no_warning(caplog):
    caplog.set_level(logging.INFO)
    notice(logging.getLogger("tfdist.x"), "a")
    assert [record.levelname for record in caplog.records] == ["INFO"]
