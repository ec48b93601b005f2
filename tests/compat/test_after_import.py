import importlib
import pkgutil
import sys

import pytest

from tfdist._compat.registration import after_import

pytestmark = pytest.mark.every_stack  # their versions of wrapt differ


def test_the_action_sees_the_whole_module_whenever_it_is_imported(tmp_path, monkeypatch):
    (tmp_path / "imported_late.py").write_text("answer = 7")
    monkeypatch.syspath_prepend(tmp_path)
    seen = []
    after_import("imported_late", lambda module: seen.append(module.answer))
    assert not seen
    importlib.import_module("imported_late")
    after_import("imported_late", lambda module: seen.append(-module.answer))
    del sys.modules["imported_late"]
    assert seen == [7, -7]


def test_a_package_still_reads_its_data_files(tmp_path, monkeypatch):
    (tmp_path / "with_data").mkdir()
    source = "import pkgutil; answer = pkgutil.get_data(__name__, 'answer.txt')"
    (tmp_path / "with_data/__init__.py").write_text(source)
    (tmp_path / "with_data/answer.txt").write_text("7")
    monkeypatch.syspath_prepend(tmp_path)
    after_import("with_data", lambda module: None)
    assert importlib.import_module("with_data").answer == b"7"
    assert pkgutil.get_data("with_data", "answer.txt") == b"7"

    del sys.modules["with_data"]
    after_import("with_data", lambda module: None)  # as a second strategy does
