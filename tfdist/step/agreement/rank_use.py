"""Recognizes scripts that may compute numbers from their rank.

The answer only chooses between an error and a warning, so it is "yes" when in doubt.
"""

import ast
import linecache
import os
import re
import sys
import traceback
import types
from collections.abc import Iterable

from tfdist.graph.user_code import is_library_module

_RANK = re.compile(
    r"(^|_)(rank|procid|chief|is_main|(replica|task|worker|process|pipeline)_(id|index))($|_)"
    r"|^task$",
    re.IGNORECASE,
)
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


def is_installed(path: str) -> bool:
    """Returns whether a file belongs to an installed package."""
    return f"-packages{os.sep}" in path


def may_compute_with_rank(files: Iterable[str]) -> bool:
    """Returns whether any file uses the rank for more than deciding who logs or saves."""
    for path in files:
        source = "".join(linecache.getlines(path))
        try:
            if not source or _computes_with_rank(ast.parse(source)):
                return True
        except SyntaxError:
            return True
    return False


def _computes_with_rank(node: ast.AST) -> bool:
    if _is_rank(node):
        return True
    return any(map(_computes_with_rank, _relevant_children(node)))


def _relevant_children(node: ast.AST) -> Iterable[ast.AST]:
    """Returns the parts of a statement or expression whose values could reach a model."""
    match node:
        case ast.Assign(targets=[target]) if _is_rank(target):
            return ()  # the uses of the new name decide
        case ast.keyword(arg="verbose"):
            return ()
        case ast.Call(func=function) if _name(function) in _LOGGING:
            return ()
        case ast.If(orelse=[]) if not any(map(_sets_value, ast.walk(node))):
            return node.body
    return ast.iter_child_nodes(node)


def _sets_value(node: ast.AST) -> bool:
    if isinstance(node, ast.Call):
        return _name(node.func) in ("add", "compile", "setattr", "seed", "set_random_seed")
    return isinstance(node, ast.Assign | ast.AugAssign | ast.AnnAssign | ast.Return)


def _is_rank(node: ast.AST) -> bool:
    if isinstance(node, ast.Attribute) and _name(node.value) in ("shape", "tf"):
        return False  # the rank of a tensor
    return _name(node) not in _ORDERING and bool(_RANK.search(_name(node)))


def _name(node: ast.AST) -> str:
    match node:
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Constant(value=str(name)):
            return name
    return ""
