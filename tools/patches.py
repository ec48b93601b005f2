"""Writes the table of docs/how_it_works/patches.md: python -m tools.patches.

No process can import the patches of both Keras versions, so their declarations are parsed.
"""

import ast
import pathlib
from typing import NamedTuple

ROOT = pathlib.Path(__file__).parents[1]
PAGE = ROOT / "docs/how_it_works/patches.md"
HEADER = "| Patch | Replaces | Why |\n|---|---|---|\n"


class Declaration(NamedTuple):
    """The arguments of one `@patch`."""

    name: str
    path: pathlib.Path
    reason: str
    targets: dict[str, list[str]]


def declarations() -> list[Declaration]:
    found = []
    for path in sorted([*ROOT.glob("callbacks/**/*.py"), *ROOT.glob("tfdist/**/*.py")]):
        source = path.read_text()
        if "\n@patch(" not in source:
            continue
        for node in ast.parse(source).body:
            match node:
                case ast.FunctionDef(decorator_list=[ast.Call(func=ast.Name(id="patch")) as call]):
                    reason = ast.literal_eval(call.args[0])
                    targets = ast.literal_eval(call.keywords[0].value)
                    found.append(Declaration(node.name, path.relative_to(ROOT), reason, targets))
    return found


def table() -> str:
    rows = []
    for name, path, reason, targets in declarations():
        owners = []
        for owner, attributes in targets.items():
            names = ", ".join(f"`{attribute}`" for attribute in attributes)
            owners.append(f"{owner.rpartition('.')[2]}: {names}")
        replaced = "; ".join(dict.fromkeys(owners))
        rows.append(f"| [{name.lstrip('_')}](../../{path}) | {replaced} | {reason} |\n")
    return HEADER + "".join(rows)


if __name__ == "__main__":
    PAGE.write_text(PAGE.read_text().partition(HEADER)[0] + table())
