"""Draws paragraphs of the manual, for a new reader to restate before a release.

python tools/sample_paragraphs.py --seed 1
"""

import argparse
import pathlib
import random
import re

ROOT = pathlib.Path(__file__).resolve().parents[1]
MIN_WORDS = 20


def paragraphs(text: str) -> list[str]:
    """Returns the paragraphs and list items of a page, without headings, tables or code."""
    prose = re.sub(r"^```.*?^```", "", text, flags=re.DOTALL | re.MULTILINE)
    return [
        block.strip()
        for block in re.split(r"\n\n+|\n(?=- |\d+\. )", prose)
        if not block.startswith(("#", "|", "<!--", "![", "    "))
        and len(block.split()) >= MIN_WORDS
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--count", type=int, default=30)
    args = parser.parse_args()
    pages = [ROOT / "README.md", *sorted(ROOT.glob("docs/*/*.md"))]
    candidates = [(page, text) for page in pages for text in paragraphs(page.read_text())]
    drawn = random.Random(args.seed).sample(candidates, args.count)
    for number, (page, text) in enumerate(drawn, 1):
        print(f"{number}. {page.relative_to(ROOT)}\n{text}\n")


if __name__ == "__main__":
    main()
