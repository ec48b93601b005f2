"""Plants each fault of `faults.py` in a copy of the project, and says whether `make test` fails.

    python -m tests.levels.mutation RECORD [FAULT ...]

RECORD is the folder that `make test-all` names for the current stack. The tests of `make test` that
reached the faulty line in it run first. The others follow, since a test may use a function that an
earlier one has traced. In both groups, tests whose names resemble the fault's come first.
"""

import argparse
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile

from tests.levels.faults import FAULTS
from tests.levels.recording import read_branches, read_results
from tests.levels.selection import collect, FAST
from tests.start.branch_coverage import instrument, ROOT


def enclosing_branch(fault):
    """Returns the name of the innermost branch around a fault."""
    path = ROOT / fault.file
    line = path.read_text().partition(fault.correct)[0].count("\n") + 1
    _, branches = instrument(path)
    enclosing = [name for name, (first, last) in branches.items() if first <= line <= last]
    return enclosing[-1]


def likeliest_first(tests, name):
    """Sorts tests by the words that their ids share with a fault's name and file."""
    words = set(re.findall("[a-z]{3,}", f"{name} {FAULTS[name].file}"))
    return sorted(tests, key=lambda test: -len(words & set(re.findall("[a-z]{3,}", test))))


def first_failure(fault, tests):
    """Returns the first of the tests that fails with a fault, or None."""
    with tempfile.TemporaryDirectory() as name:
        copy = pathlib.Path(name, "project")
        shutil.copytree(ROOT, copy, ignore=_untracked_folders)
        # An editable install would import this package from the original.
        (copy / "tfdist" / "callbacks").symlink_to(copy / "callbacks")
        path = copy / fault.file
        path.write_text(path.read_text().replace(fault.correct, fault.wrong))
        command = [sys.executable, "-m", "pytest", "-x", "-q", "--tb=no", *tests]
        run = subprocess.run(command, cwd=copy, capture_output=True, text=True)
    if run.returncode == 0:
        return None
    failure = re.search(r"^FAILED (.*)", run.stdout, re.MULTILINE)
    if failure is None:
        raise RuntimeError(f"The tests did not run:\n{run.stdout}{run.stderr}")
    return failure[1]


def _untracked_folders(folder, names):
    if pathlib.Path(folder) != ROOT:
        return []
    return [name for name in names if name == "results" or (name[0] == "." and name != ".ci")]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("record", type=pathlib.Path)
    parser.add_argument("faults", nargs="*", default=list(FAULTS))
    arguments = parser.parse_args()

    results = read_results(arguments.record)
    passed = {test for test, result in results.items() if result.outcome == "passed"}
    fast = sorted(collect(FAST) & passed, key=lambda test: results[test].seconds)
    caught = 0
    for name in arguments.faults:
        branch = enclosing_branch(FAULTS[name])
        tests = likeliest_first(fast, name)
        tests.sort(key=lambda test: branch not in read_branches(arguments.record, test))
        failure = first_failure(FAULTS[name], tests)
        if failure is None:
            print(f"{name}: MISSED", flush=True)
        else:
            caught += 1
            print(f"{name}: caught by {failure}", flush=True)
    print(f"Caught {caught} of {len(arguments.faults)} faults.")
    sys.exit(caught < len(arguments.faults))


if __name__ == "__main__":
    main()
