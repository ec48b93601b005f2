"""Reports the branch coverage of `make test` and `make test-all`, or chooses the tests anew.

    python -m tests.levels.selection RECORD [--choose SECONDS]

RECORD is the folder that `make test-all` names for the current stack. SECONDS is the sum of the
chosen tests' durations; two run at a time.
"""

import argparse
import collections
import pathlib
import subprocess
import sys

from tests.levels.markers import set_marker, split_id
from tests.levels.recording import read_branches, read_results
from tests.start.branch_coverage import instrument, PACKAGES, ROOT

FAST = "not slow and not horovod and not system"
"""What `make test` runs."""
CHEAP_S = 0.25
"""A faster test is always chosen: it checks values even where it reaches no new branch."""


def choose(seconds, branches, required, budget_s):
    """Returns the required tests, and then those with the most new branches per second.

    Args:
        seconds: The duration of each candidate.
        branches: The branches that each reaches.
        required: The candidates that are chosen in any case.
        budget_s: The most that the durations may add up to.
    """
    chosen = set(required)
    while True:
        reached = set().union(*(branches[test] for test in chosen))
        left_s = budget_s - sum(seconds[test] for test in chosen)
        gains = {
            test: len(branches[test] - reached) / seconds[test]
            for test in sorted(seconds.keys() - chosen)
            if seconds[test] <= left_s
        }
        if not any(gains.values()):
            return chosen
        chosen.add(max(gains, key=gains.get))


def collect(expression):
    """Returns the node ids of the tests that match a marker expression."""
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "-m", expression]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    return {line for line in lines if line.startswith("tests/") and "::" in line}


def mark_slow(candidates, chosen):
    """Rewrites the `slow` markers in the files of the candidates."""
    cases = collections.defaultdict(set)
    for test in candidates:
        cases[split_id(test)[0]].add(test)

    files = collections.defaultdict(dict)
    for function, tests in cases.items():
        file, name = function.split("::", 1)
        if tests <= chosen:
            files[file][name] = None
        elif tests & chosen:
            kept = sorted(split_id(test)[1] for test in tests & chosen)
            files[file][name] = f"(except_for={kept!r})"
        else:
            files[file][name] = ""

    for file, arguments in files.items():
        (ROOT / file).write_text(set_marker((ROOT / file).read_text(), "slow", arguments))
    for command in (["check", "--select=I,F401", "--fix"], ["format"]):
        subprocess.run([sys.executable, "-m", "ruff", *command, "-q", *files], cwd=ROOT, check=True)


def cheap_tests(seconds):
    """Returns all cases of the functions whose cases are cheap on average."""
    durations = collections.defaultdict(list)
    for test, duration in seconds.items():
        durations[split_id(test)[0]].append(duration)
    cheap = {name for name, times in durations.items() if sum(times) < CHEAP_S * len(times)}
    return {test for test in seconds if split_id(test)[0] in cheap}


def report(seconds, branches, fast):
    """Prints the duration and coverage of both levels."""
    existing = set()
    for package in PACKAGES:
        for path in package.rglob("*.py"):
            existing.update(instrument(path)[1])

    counts = []
    for level, tests in (("make test", fast & seconds.keys()), ("make test-all", seconds.keys())):
        reached = existing & set().union(*(branches[test] for test in tests))
        counts.append(len(reached))
        print(
            f"{level}: {len(tests)} tests, {sum(seconds[test] for test in tests):.0f} s, "
            f"{len(reached)} of {len(existing)} branches ({len(reached) / len(existing):.1%})"
        )
    print(f"make test reaches {counts[0] / counts[1]:.1%} of what make test-all does.")
    print(f"{len(fast - seconds.keys())} of its tests have not passed in the record.")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("record", type=pathlib.Path)
    parser.add_argument("--choose", type=float, metavar="SECONDS")
    arguments = parser.parse_args()

    results = read_results(arguments.record)
    seconds = {test: r.seconds for test, r in results.items() if r.outcome == "passed"}
    branches = {test: read_branches(arguments.record, test) for test in seconds}
    if arguments.choose:
        eligible = collect("not horovod and not system") & seconds.keys()
        candidates = {test: max(seconds[test], 0.001) for test in eligible}
        required = cheap_tests(candidates) | (collect("essential") & eligible)
        chosen = choose(candidates, branches, required, arguments.choose)
        # A case that has not passed in the record keeps its level.
        unrecorded = collect("slow or not slow") - seconds.keys()
        functions = {split_id(test)[0] for test in seconds}
        others = {test for test in unrecorded if split_id(test)[0] in functions}
        chosen |= cheap_tests(seconds) | (others & collect("not slow"))
        mark_slow(seconds.keys() | others, chosen)
    report(seconds, branches, collect(FAST))


if __name__ == "__main__":
    main()
