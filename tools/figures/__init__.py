"""Rewrites the figures in the manual and the README from benchmarks/results:
`python -m tools.figures`.

Markers are HTML comments, which readers do not see. A table stands directly below
`<!-- figures:NAME -->` (see tables.py). In prose, a number or a range "1 to 2" stands directly
before `<!--NAME.KEY-->` (see prose.py). The marker comes last because Markdown takes a line that
starts with a comment for raw HTML.
"""

import re

from tools.figures import prose, tables

PAGES = ("README.md", "docs/benchmarks.md")
NUMBER = r"[-+]?\d+(?:,\d{3})*(?:\.\d+)?(?:e[-+]\d+)?"
FIGURE = re.compile(rf"({NUMBER}(?:\sto\s{NUMBER})?)?<!--(\w+\.\w+)-->")
TABLE = re.compile(r"^<!-- figures:(\w+) -->\n(?:\|.*\n)*", re.MULTILINE)


def refreshed(pages: dict[str, str]) -> dict[str, str]:
    """Returns the text of each page with its tables and figures generated again."""
    rows = {table.__name__: list(table(tables.stored(table.__name__))) for table in tables.TABLES}
    rows |= {
        table.__name__: list(table()) for table in (tables.environments, tables.time_to_accuracy)
    }
    figures = {key: text for section in prose.SECTIONS for key, text in section()}
    everything = "".join(pages.values())
    marked = {*TABLE.findall(everything), *(key for _, key in FIGURE.findall(everything))}
    if unmatched := marked ^ {*rows, *figures}:
        raise ValueError(
            "The pages must mark exactly what tools/figures generates. Add or remove "
            f"{sorted(unmatched)}."
        )

    def table(match: re.Match) -> str:
        header, *body = (
            "".join(f"| {cell} " if cell else "| " for cell in row) + "|\n"
            for row in rows[match[1]]
        )
        return "".join(
            [
                f"<!-- figures:{match[1]} -->\n",
                header,
                "|---" * len(rows[match[1]][0]) + "|\n",
                *body,
            ]
        )

    def figure(match: re.Match) -> str:
        if not match[1]:
            raise ValueError(
                f"{match[0]} must directly follow a number. Write 0 for a new figure, and the "
                "unit after the marker."
            )
        return f"{figures[match[2]]}<!--{match[2]}-->"

    return {page: FIGURE.sub(figure, TABLE.sub(table, text)) for page, text in pages.items()}
