"""Rules for imports that import-linter cannot express."""

import graphlib
import re
import sys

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


def test_no_script_hides_a_module_of_the_standard_library():
    # Python puts a script's folder first on the module path. The two names are new in 3.14.
    taken = sys.stdlib_module_names | {"annotationlib", "compression"}
    folders = ("benchmarks", "docker", "examples", "tools", "tests/system", "tests/start")
    entries = [entry for folder in folders for entry in (ROOT / folder).iterdir()]
    assert [entry for entry in entries if entry.name.removesuffix(".py") in taken] == []
