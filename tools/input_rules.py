"""Writes the manual's tables of what `shard_input` splits, and of why it falls back."""

import pathlib
import re

from tfdist.data.causes import Unsplit
from tfdist.data.table import name_of, Split, TRANSFORMATIONS

PAGE = pathlib.Path(__file__).resolve().parents[1] / "docs/reference/input_rules.md"


def transformations() -> str:
    rows = ["| Transformations | With `shard_input` |", "|---|---|"]
    for split in Split:
        kinds = [kind for kind, row in TRANSFORMATIONS.items() if row.split is split]
        # TensorFlow inserts that one by itself.
        names = dict.fromkeys(name_of(kind) for kind in kinds if kind != "restructured")
        rows.append(f"| {', '.join(f'`{name}`' for name in names)} | {split.value} |")
    return "\n".join(rows)


def causes() -> str:
    rows = ["| Cause | Remedy |", "|---|---|"]
    rows += [f"| {cause.explanation.format('…')} | {cause.remedy} |" for cause in Unsplit]
    return "\n".join(rows)


def refresh(page: str) -> str:
    for name, table in (("transformations", transformations()), ("causes", causes())):
        marker = f"<!-- generated:{name} -->\n"
        page = re.sub(rf"{marker}(\|.*\n)*", f"{marker}{table}\n", page)
    return page


if __name__ == "__main__":
    PAGE.write_text(refresh(PAGE.read_text()))
