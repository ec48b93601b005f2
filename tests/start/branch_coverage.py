"""Records which branches of tfdist each test reaches, in all of its processes.

A branch is a function's body, either side of an `if`, a loop's body or its end, an exception
handler, or a `case`. Modules are instrumented when they are imported. AutoGraph compiles a function
again from its source, so what it converts is not recorded.

coverage.py does not fit here: its trace function is called for each of TensorFlow's Python calls,
and it saves at exit, which a killed rank never reaches. This module appends each branch to the
test's file when it is first reached.
"""

import ast
import builtins
import collections
import hashlib
import importlib.machinery
import marshal
import os
import pathlib

FOLDER = "TFDIST_TEST_BRANCHES"
"""The environment variable that names the folder to record in."""
ROOT = pathlib.Path(__file__).resolve().parents[2]
PACKAGES = (ROOT / "tfdist", ROOT / "callbacks")

_PROBE = "_record_branch"
_reached = set()


class Instrumenter(ast.NodeVisitor):
    """Inserts a call at the start of each branch.

    Attributes:
        branches: The first and last line of each branch, by "file:function:number". These names
            survive edits to other functions.
    """

    def __init__(self, file):
        self.branches = {}
        self._file = file
        self._scopes = []
        self._counts = collections.Counter()

    def visit_ClassDef(self, node):
        self._visit_scope(node, ())

    def visit_FunctionDef(self, node):
        has_docstring = ast.get_docstring(node) is not None
        if len(node.body) > has_docstring:
            self._visit_scope(node, [node.body], start=int(has_docstring))

    def generic_visit(self, node):
        if isinstance(node, ast.If | ast.For | ast.While):
            self._insert_probe(node, node.body)
            self._insert_probe(node, node.orelse)
        elif isinstance(node, ast.ExceptHandler | ast.match_case):
            self._insert_probe(node, node.body)
        super().generic_visit(node)

    def _visit_scope(self, node, blocks, start=0):
        self._scopes.append(node.name)
        for block in blocks:
            self._insert_probe(node, block, start)
        self.generic_visit(node)
        self._scopes.pop()

    def _insert_probe(self, node, block, start=0):
        if not self._scopes:  # runs at import, before any test
            return
        scope = ".".join(self._scopes)
        name = f"{self._file}:{scope}:{self._counts[scope]}"
        self._counts[scope] += 1
        self.branches[name] = (block[0].lineno, block[-1].end_lineno) if block else (0, 0)
        probe = ast.Expr(ast.Call(ast.Name(_PROBE, ast.Load()), [ast.Constant(name)], []))
        block.insert(start, ast.copy_location(probe, block[start] if block else node))


def instrument(path):
    """Returns the instrumented syntax tree of a file of the package, and its branches."""
    tree = ast.parse(path.read_bytes())
    instrumenter = Instrumenter(path.relative_to(ROOT))
    instrumenter.visit(tree)
    return ast.fix_missing_locations(tree), instrumenter.branches


def file_of(folder, test):
    """Returns the file that lists the branches of a test, given its node id."""
    return pathlib.Path(folder, hashlib.sha256(test.encode()).hexdigest()[:24])


def begin_test():
    """Makes this process record again the branches that earlier tests have reached."""
    _reached.clear()


def install(folder):
    """Instruments the modules of tfdist that are imported from now on."""
    if hasattr(builtins, _PROBE):
        return
    get_plain_code = importlib.machinery.SourceFileLoader.get_code
    prefixes = tuple(f"{package}{os.sep}" for package in PACKAGES)
    write = os.write  # tests of storage faults replace it

    def record(branch):
        if branch in _reached:
            return
        _reached.add(branch)
        # pytest sets it, and the processes of a test inherit it.
        test = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")[0]
        file = os.open(file_of(folder, test), os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
        write(file, f"{branch}\n".encode())
        os.close(file)

    def get_code(loader, name):
        if loader.path.startswith(prefixes):
            return _compile_cached(loader.path, folder)
        return get_plain_code(loader, name)

    setattr(builtins, _PROBE, record)
    os.register_at_fork(after_in_child=begin_test)
    importlib.machinery.SourceFileLoader.get_code = get_code


def _compile_cached(filename, folder):
    path = pathlib.Path(filename).resolve()
    cache = file_of(folder, filename + path.read_text("utf-8")).with_suffix(".code")
    if not cache.exists():
        tree, _ = instrument(path)
        temporary = cache.with_suffix(f".{os.getpid()}")
        temporary.write_bytes(marshal.dumps(compile(tree, filename, "exec")))
        temporary.rename(cache)
    return marshal.loads(cache.read_bytes())
