import importlib
import sys

from tfdist._compat.registration import after_import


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
