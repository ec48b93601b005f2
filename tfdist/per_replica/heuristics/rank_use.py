"""Recognizes scripts that may compute numbers from their rank.

The answer only chooses between an error and a warning, so an unclear case counts as "yes". A rank
comes from a library's attribute or function, or from a key such as "LOCAL_RANK". The script's own
names count only if they were assigned one.
"""

import ast
import linecache
import os
import re
import sys
import traceback
import types
from collections.abc import Iterable

from tfdist.graph.user_code import is_installed, is_library_module

_RANK = re.compile(
    r"(^|_)(rank|procid|chief|is_main|(replica|task|worker|process|pipeline)_(id|index))($|_)"
    r"|^task$|(completion|node|pod)_?(id|index)|hostname",
    re.IGNORECASE,
)
# A script may define these for something else, and still read those of the strategy.
_STRATEGY_ATTRIBUTES = {"rank", "local_rank", "is_chief", "task_id", "replica_id_in_sync_group"}
_CONVERSIONS = ("bool", "get", "getenv", "int")
_ORDERING = ("chief_first", "rank_zero_only")  # they give the script no number
_LOGGING = ("print", "debug", "info", "warning")


def calling_files() -> set[str]:
    """Returns the files of the script and its own modules that are on the current stack."""
    files = set()
    for frame, _ in traceback.walk_stack(sys._getframe()):
        # The spec has the real name of a launcher that runs as `__main__`.
        spec = frame.f_globals.get("__spec__")
        module = spec.name if spec else str(frame.f_globals.get("__name__", ""))
        path = frame.f_code.co_filename
        if _is_library(module):
            continue
        if frame.f_globals.get("__name__") == "__main__" or not is_installed(path):
            files.add(path)
    return files


def modules_beside(files: Iterable[str]) -> set[str]:
    """Returns the files of the user's imported modules, in or below the folders of `files`.

    A module that has computed a number, such as a configuration, is no longer on the stack.
    """
    folders = tuple(os.path.join(os.path.dirname(os.path.abspath(file)), "") for file in files)
    paths = set()
    for name, module in sys.modules.copy().items():
        # Reading an attribute of a lazy module would import it.
        if type(module) is not types.ModuleType:
            continue
        path = str(vars(module).get("__file__"))
        is_beside = path.startswith(folders) and path.endswith(".py")
        if is_beside and not is_installed(path) and not _is_library(name):
            paths.add(path)
    return paths


def _is_library(module: str) -> bool:
    package = module.partition(".")[0]
    return is_library_module(module) or package == "tfdist" or package in sys.stdlib_module_names


def may_compute_with_rank(files: Iterable[str]) -> bool:
    """Returns whether any file uses the rank for more than deciding who logs or saves."""
    statements = []
    for path in files:
        source = "".join(linecache.getlines(path))
        if not source:
            return True
        try:
            statements += ast.parse(source).body
        except SyntaxError:
            return True
    tree = ast.Module(statements, type_ignores=[])
    return _Script(tree).computes_with_rank(tree)


class _Script:
    """The names that a script defines, and those of them that hold the rank."""

    def __init__(self, tree: ast.Module) -> None:
        self._own_attributes: set[str] = set()
        self._own_expressions: set[str] = set()
        self._rank_variables: set[str] = set()
        self._rank_attributes: set[str] = set()
        nodes = list(ast.walk(tree))
        for node in nodes:
            match node:
                case ast.Attribute(ctx=ast.Store()):
                    self._own_expressions.add(ast.unparse(node))
                case ast.AnnAssign(target=ast.Name(id=name)) | ast.FunctionDef(name=name):
                    self._own_attributes.add(name)
                case ast.Assign(targets=[target], value=ast.Constant() | ast.Name()):
                    self._own_attributes.add(_name(target))
        for node in nodes:
            match node:
                case ast.Assign(targets=[ast.Name(id=name)]) if self._reads_rank(node.value):
                    self._rank_variables.add(name)
                case ast.Assign(targets=[target]) if _is_of_self(target):
                    if self._reads_rank(node.value):
                        self._rank_variables.add(ast.unparse(target))
                        self._rank_attributes.add(_name(target))
                case ast.alias(name=name) if self._is_rank_attribute(name):
                    self._rank_variables.add(node.asname or name)

    def computes_with_rank(self, node: ast.AST) -> bool:
        return self._is_rank(node) or any(map(self.computes_with_rank, self._relevant_parts(node)))

    def _relevant_parts(self, node: ast.AST) -> Iterable[ast.AST]:
        """Returns the parts of a statement or expression whose values could reach a model."""
        match node:
            case ast.Assign(targets=[target]) if ast.unparse(target) in self._rank_variables:
                if self._reads_rank(node.value):
                    return ()  # the uses of the variable decide
            case ast.keyword(arg="verbose"):
                return ()
            case ast.Call(func=function) if _name(function) in _LOGGING:
                return ()
            case ast.If(orelse=[]) if not any(map(_sets_value, ast.walk(node))):
                return node.body
        return ast.iter_child_nodes(node)

    def _reads_rank(self, node: ast.expr) -> bool:
        """Returns whether an expression only reads, converts or compares the rank."""
        match node:
            case ast.Call(args=[first, *_]) if _name(node.func) in _CONVERSIONS:
                return self._reads_rank(first)
            case ast.Call(func=part, args=[]) | ast.Compare(left=part) | ast.IfExp(body=part):
                return self._reads_rank(part)
            case ast.Subscript():
                return self._reads_rank(node.slice) or self._reads_rank(node.value)
        return self._is_rank(node)

    def _is_rank(self, node: ast.AST) -> bool:
        match node:
            case ast.Name(id=name, ctx=ast.Load()):
                return name in self._rank_variables
            case ast.Attribute() if _name(node.value) in ("shape", "tf"):
                return False  # the rank of a tensor
            case ast.Attribute() if ast.unparse(node) in self._own_expressions:
                return ast.unparse(node) in self._rank_variables
            case ast.Attribute(attr=name):
                return self._is_rank_attribute(name)
            case ast.Constant(value=str(key)):
                return _names_rank(key)
        return False

    def _is_rank_attribute(self, name: str) -> bool:
        """Returns whether this attribute of another object or module may be the rank."""
        if name in self._rank_variables | self._rank_attributes | _STRATEGY_ATTRIBUTES:
            return True
        return name not in self._own_attributes and _names_rank(name)


def _is_of_self(target: ast.expr) -> bool:
    return isinstance(target, ast.Attribute) and _name(target.value) == "self"


def _names_rank(name: str) -> bool:
    return name not in _ORDERING and bool(_RANK.search(name))


def _sets_value(node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        return _name(node.func) in ("add", "compile", "setattr", "seed", "set_random_seed")
    return isinstance(node, ast.Assign | ast.AugAssign | ast.AnnAssign | ast.Return)


def _name(node: ast.AST) -> str:
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Constant(value=str(name)):
            return name
    return ""
