"""Counts what makes the package hard to follow: python -m tools.structure [--list]."""

import argparse
import ast
import collections
import io
import pathlib
import re
import tokenize
from collections.abc import Iterator

from tools.patches import declarations, ROOT

_CALL_STACK = re.compile(
    r"_getframe|currentframe|inspect\.stack|\.f_back|(extract|walk)_stack|_compat\.call_stack"
    r"|\.traceback\b"
)


def sources() -> dict[pathlib.Path, str]:
    paths = sorted([*ROOT.glob("callbacks/**/*.py"), *ROOT.glob("tfdist/**/*.py")])
    return {path.relative_to(ROOT): path.read_text() for path in paths}


def patched_twice() -> list[str]:
    """Returns the targets in Keras that two patches of one program can replace."""
    patches = collections.defaultdict(list)
    for name, path, _, targets in declarations():
        # A process uses either API, and one Keras; `unsupported` patches the other Keras package.
        if path.name in ("unsupported.py", "epochs_keras_2.py"):
            continue
        api = "horovod" if "horovod" in path.parts else "strategy"
        for owner, attributes in targets.items():
            for attribute in attributes:
                patches[api, f"{owner}.{attribute}"].append(name)
    return [
        f"{target}: {', '.join(names)}"
        for (_, target), names in patches.items()
        if target.startswith("keras.") and len(names) > 1
    ]


def version_branches() -> Iterator[str]:
    for path, source in sources().items():
        if "_compat" not in path.parts and "KERAS_3" in source:
            for node in ast.walk(ast.parse(source)):
                if isinstance(node, ast.Name) and node.id == "KERAS_3":
                    yield f"{path}:{node.lineno}"


def comments_per_thousand_lines() -> float:
    comments = lines = 0
    for source in sources().values():
        tokens = tokenize.generate_tokens(io.StringIO(source).readline)
        texts = [token.string for token in tokens if token.type == tokenize.COMMENT]
        comments += sum(not text.startswith(("# type:", "# noqa")) for text in texts)
        lines += source.count("\n")
    return 1000 * comments / lines


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--list", action="store_true", help="also print what is counted")
    options = parser.parse_args()
    findings = {
        "patches": [declaration.name for declaration in declarations()],
        "attributes of Keras that are patched twice": patched_twice(),
        "branches on the Keras version outside _compat": list(version_branches()),
        "files that depend on the call stack": [
            str(path) for path, source in sources().items() if _CALL_STACK.search(source)
        ],
    }
    for title, found in findings.items():
        print(f"{len(found):4} {title}")
        if options.list:
            print("".join(f"       {one}\n" for one in found), end="")
    print(f"{comments_per_thousand_lines():4.0f} lines with a comment in 1,000")


if __name__ == "__main__":
    main()
