"""The markers that put a test into a level.

A marker applies to all cases of a parametrized test, unless it names their ids:

    @pytest.mark.slow(except_for=["mpi-2x1"])
    @pytest.mark.smoke(only=["horovod-2x1"])
"""

import ast

import pytest

MARKERS = {
    "slow": "left out of `make test`; written by `python -m tests.levels.selection`",
    "essential": "stays in `make test` whatever its coverage per second",
    "horovod": "may need Horovod, which must be compiled; set by `horovod` in a name or id",
    "system": "needs root",
    "smoke": "in CI's short run of Horovod, GPUs or KerasHub",
    "every_stack": "in CI's short runs on Keras 2 and on the oldest versions",
    "versioned": "in `make test-all` on Keras 2 and on the oldest versions; set by the folder",
    "sweep": "tries all combinations; left out of `make test-all`, and run by `make soak`",
}
VERSIONED_FOLDERS = ("compat", "horovod_api", "integration", "optimizers")
"""The tests of the code that patches, subclasses or stores the internals of Keras."""


def resolve_markers(items, *, has_all_cases):
    """Removes each marker from the cases that it does not apply to.

    Raises:
        pytest.UsageError: If all cases were collected and `only` names one that does not exist.
            The marker would select nothing, unnoticed.
    """
    collected = {item.nodeid for item in items}
    for item in items:
        function, case = split_id(item.nodeid)
        for marker in [marker for marker in item.own_markers if marker.name in MARKERS]:
            for name in marker.kwargs.get("only", ()):
                if has_all_cases and f"{function}[{name}]" not in collected:
                    raise pytest.UsageError(f"{function} has no case {name!r} to mark.")
            is_included = case in marker.kwargs.get("only", [case])
            if not is_included or case in marker.kwargs.get("except_for", ()):
                item.own_markers.remove(marker)
        if "horovod" in item.name:
            item.add_marker("horovod")
        if item.nodeid.startswith(tuple(f"tests/{folder}/" for folder in VERSIONED_FOLDERS)):
            item.add_marker("versioned")


def split_id(test):
    """Splits a node id into that of the function and the id of the case, which may be empty."""
    function, _, case = test.partition("[")
    return function, case.removesuffix("]")


def set_marker(source, name, arguments):
    """Returns the source of a test module with one marker replaced on some of its functions.

    Args:
        source: The module.
        name: The marker.
        arguments: By function name, the text after the marker's name; None removes the marker.
    """
    lines = source.splitlines(keepends=True)
    statements = ast.parse(source).body
    for function in reversed(statements):
        if not isinstance(function, ast.FunctionDef) or function.name not in arguments:
            continue
        first_line = min(node.lineno for node in [function, *function.decorator_list])
        for decorator in reversed(function.decorator_list):
            if ast.unparse(decorator).partition("(")[0] == f"pytest.mark.{name}":
                del lines[decorator.lineno - 1 : decorator.end_lineno]
        if arguments[function.name] is not None:
            lines.insert(first_line - 1, f"@pytest.mark.{name}{arguments[function.name]}\n")

    if "import pytest\n" not in lines and "@pytest." in "".join(lines):
        imports = [node for node in statements if isinstance(node, ast.Import | ast.ImportFrom)]
        lines.insert(imports[0].end_lineno, "import pytest\n")
    return "".join(lines)
