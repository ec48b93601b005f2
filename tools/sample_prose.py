"""Draws sentences of the reference and docstrings, for a new reader to restate before a release.

python tools/sample_prose.py --seed 1
"""

import argparse
import ast
import pathlib
import random
import re

ROOT = pathlib.Path(__file__).resolve().parents[1]
# Shorter texts are mostly labels, and would make the check easy to pass.
MIN_WORDS = 8


def sentences(page: str) -> list[str]:
    """Returns the sentences of a page's paragraphs, lists and tables, without headings or code."""
    prose = re.sub(r"^```.*?^```", "", page, flags=re.DOTALL | re.MULTILINE)
    prose = re.sub(r"^<!-- figures:.*?\n\n", "", prose, flags=re.DOTALL | re.MULTILINE)
    blocks = re.split(r"\n\n+|\n(?=- |\d+\. )|\|", prose)
    return [
        sentence
        for block in blocks
        if not block.startswith(("#", "<!--", "![", "    "))
        for sentence in re.split(r"(?<=[.?])\s+(?=[A-Z`*\[])", " ".join(block.split()))
    ]


def docstrings(source: str) -> list[str]:
    """Returns the docstrings of a module, and of its classes and functions."""
    kinds = (ast.Module, ast.ClassDef, ast.FunctionDef)
    nodes = [node for node in ast.walk(ast.parse(source)) if isinstance(node, kinds)]
    return [text for node in nodes if (text := ast.get_docstring(node))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--count", type=int, default=30, help="of each kind")
    args = parser.parse_args()
    kinds = {
        "Sentence": (sentences, ROOT.glob("docs/reference/*.md")),
        "Docstring": (docstrings, [*ROOT.glob("tfdist/**/*.py"), *ROOT.glob("callbacks/**/*.py")]),
    }
    for kind, (extract, paths) in kinds.items():
        candidates = [
            (path, text)
            for path in sorted(paths)
            for text in extract(path.read_text())
            if len(text.split()) >= MIN_WORDS
        ]
        drawn = random.Random(args.seed).sample(candidates, args.count)
        for number, (path, text) in enumerate(drawn, 1):
            print(f"{kind} {number}, {path.relative_to(ROOT)}\n{text}\n")


if __name__ == "__main__":
    main()
