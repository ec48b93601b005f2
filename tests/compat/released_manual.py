"""The scripts of the previous release's manual still run, on one rank and on two.

`make test-system NAME=manual` runs this file, since it needs the git history. It takes the scripts
that today's manual no longer has; tests/test_docs.py runs the others.
"""

import os
import re
import subprocess

import pytest

from tests.support.harness import Layout, ROOT, run_on_ranks

RELEASE = "9366ee7e"  # 1.4.0


def git(*arguments):
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True)


def scripts_of(revision):
    """Returns the Python blocks of the README and the manual, each with its page and number."""
    paths = git("ls-tree", "-r", "--name-only", revision, "README.md", "docs").splitlines()
    scripts = {}
    for page in (path for path in paths if path.endswith(".md")):
        blocks = re.findall(r"```python\n(.*?)```", git("show", f"{revision}:{page}"), re.DOTALL)
        scripts |= {block: f"{page}:{number}" for number, block in enumerate(blocks)}
    return scripts


def cases():
    current = scripts_of("HEAD")
    for script, name in scripts_of(RELEASE).items():
        if script in current:
            continue
        yield pytest.param(script, Layout(1), id=f"{name}-1")
        # Without a strategy, a pipeline is a program for one process.
        if re.search(r"tfdist\.(distribute|HierarchicalStrategy)\(", script):
            yield pytest.param(script, Layout(2, launcher="mpi"), id=f"{name}-2")


def run_script():
    exec(compile(os.environ["TFDIST_TEST_SCRIPT"], "train.py", "exec"), {"__name__": "train"})


@pytest.mark.parametrize(("script", "layout"), list(cases()))
def test_a_script_of_the_release_runs(script, layout):
    run_on_ranks(run_script, layout, 120, {"TFDIST_TEST_SCRIPT": script})
