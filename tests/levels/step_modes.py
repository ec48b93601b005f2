"""Records the mode, gathers and warnings of each multi-rank test, and compares two records.

A refactoring can keep all results and still make a step slower or louder. To check that it did not:

    TFDIST_TEST_MODES=/tmp/before pytest tests/programs    # and /tmp/after, with the change
    python -m tests.levels.step_modes /tmp/before /tmp/after
"""

import contextlib
import difflib
import logging
import os
import pathlib
import re
import sys
from unittest import mock

FOLDER = "TFDIST_TEST_MODES"


@contextlib.contextmanager
def recording_modes(rank):
    """Writes rank 0's step reports and warnings to a file named after the running test."""
    if rank or FOLDER not in os.environ:
        yield
        return
    from tfdist.step.global_batch.reports import Reporter

    lines = []
    add = Reporter._add

    def record(reporter, report):
        fields = report.name, report.mode, report.reason, report.gathers
        lines.append(" | ".join([*map(str, fields), f"{report.sharded_fraction:.2f}"]))
        add(reporter, report)

    handle = logging.Logger.handle

    def record_warning(logger, entry):
        if entry.name.startswith("tfdist") and entry.levelno >= logging.WARNING:
            lines.append(f"warning: {entry.getMessage()}")
        handle(logger, entry)

    name = re.sub(r"\W+", "_", os.environ["PYTEST_CURRENT_TEST"].split("/")[-1])
    path = pathlib.Path(os.environ[FOLDER], name)
    path.parent.mkdir(parents=True, exist_ok=True)
    try:
        with (
            mock.patch.object(Reporter, "_add", record),
            mock.patch.object(logging.Logger, "handle", record_warning),
        ):
            yield
    finally:
        path.write_text("".join(f"{line}\n" for line in lines))


def read(path):
    """Returns a record's distinct lines, without the locations that change when code moves."""
    text = re.sub(r"[\w/.-]+\.py:\d+", "FILE", path.read_text())
    return list(dict.fromkeys(text.splitlines()))


def main(before, after):
    paths = sorted(pathlib.Path(before).iterdir())
    num_changed = 0
    for path in paths:
        other = pathlib.Path(after, path.name)
        now = read(other) if other.exists() else ["not recorded"]
        changes = list(difflib.unified_diff(read(path), now, path.name, lineterm="", n=0))
        if changes:
            num_changed += 1
            print(*changes, sep="\n")
    num_lines = sum(len(read(path)) for path in paths)
    print(f"{num_changed} of {len(paths)} tests changed; {num_lines} reports and warnings before.")
    return bool(num_changed)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
