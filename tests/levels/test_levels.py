"""The tools that choose the tests of each level."""

import ast
import subprocess
import sys

import pytest

from tests.levels.faults import FAULTS
from tests.levels.markers import set_marker
from tests.levels.recording import read_branches
from tests.levels.selection import choose
from tests.start import branch_coverage
from tests.support.harness import launch_environ, ROOT


def test_both_sides_of_a_condition_are_branches():
    tree = ast.parse("def sign(x):\n    'Doc.'\n    if x < 0:\n        return -1\n    return 1")
    branch_coverage.Instrumenter("f").visit(tree)
    reached = []
    names = {"_record_branch": reached.append}
    exec(compile(ast.fix_missing_locations(tree), "f", "exec"), names)
    assert [names["sign"](-5), names["sign"](5), names["sign"].__doc__] == [-1, 1, "Doc."]
    assert reached == ["f:sign:0", "f:sign:1", "f:sign:0", "f:sign:2"]


@pytest.mark.slow
def test_the_branches_of_a_killed_process_are_recorded(tmp_path, request):
    (tmp_path / "branches").mkdir()
    program = "import os; from tfdist.plans.ring import ring; ring(2, 4); os.kill(os.getpid(), 9)"
    environ = launch_environ(tmp_path) | {branch_coverage.FOLDER: str(tmp_path / "branches")}
    assert subprocess.run([sys.executable, "-c", program], env=environ).returncode == -9
    assert "tfdist/plans/ring.py:ring:0" in read_branches(tmp_path, request.node.nodeid)


def test_tests_are_chosen_by_new_branches_per_second():
    seconds = {"required": 2, "repeats": 1, "broad": 2, "narrow": 2}
    branches = {"required": {1, 2, 3}, "repeats": {1, 2, 3}, "broad": {4, 5}, "narrow": {6}}
    assert choose(seconds, branches, {"required"}, 5) == {"required", "broad"}


def test_a_marker_is_replaced_and_removed():
    source = "import pytest\n@other\ndef test_a():\n    pass\n"
    marked = set_marker(set_marker(source, "slow", {"test_a": "(x=1)"}), "slow", {"test_a": ""})
    assert marked == source.replace("@other", "@pytest.mark.slow\n@other")
    assert set_marker(marked, "slow", {"test_a": None}) == source


def test_each_planted_fault_still_fits_its_file():
    for name, fault in FAULTS.items():
        assert (ROOT / fault.file).read_text().count(fault.correct) == 1, name
