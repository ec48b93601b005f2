"""Rules for imports that import-linter cannot express."""

import graphlib
import re

import pytest

from tests.support.harness import ROOT


def test_nothing_imports_a_test_module():
    importers = []
    for folder in ("benchmarks", "tests", "tools"):
        for path in (ROOT / folder).rglob("*.py"):
            pattern = r"(?:from|import) tests[\w.]*(?:\.| import )(test_\w+)"
            # A test may start a process that runs a function of its own module.
            if set(re.findall(pattern, path.read_text())) - {path.stem}:
                importers.append(path)
    assert importers == []


@pytest.mark.slow
def test_modules_import_each_other_without_a_cycle():
    graph = pytest.importorskip("grimp").build_graph("tfdist", cache_dir=None)
    # The top-level package imports its public names on first use.
    modules = graph.modules - {"tfdist"}
    imports = {module: graph.find_modules_directly_imported_by(module) for module in modules}
    assert modules <= set(graphlib.TopologicalSorter(imports).static_order())
