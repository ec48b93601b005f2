"""These tests are collected only where there are GPUs: under `python -m tests.gpu`, or on the
emulator.
"""

import os

from tests.gpu import GPUS
from tests.gpu.emulator.control import is_active

if is_active():
    os.environ.setdefault(GPUS, "0,1")
if GPUS not in os.environ:
    collect_ignore_glob = ["*.py"]


def pytest_terminal_summary(terminalreporter):
    """Prints the tables of the endurance tests, whose own output pytest hides if they pass."""
    for report in terminalreporter.getreports("passed") + terminalreporter.getreports("failed"):
        if table := dict(report.user_properties).get("counts"):
            terminalreporter.section(report.head_line, sep="-")
            terminalreporter.line(table)
