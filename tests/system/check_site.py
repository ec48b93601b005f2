"""Opens each page of the built manual in Chromium, offline, in a wide and a narrow window.

It fails on a broken internal link, a missing image or script, and a page wider than the window.
"""

import pathlib
import shutil
import sys
from urllib.parse import unquote, urlparse

from playwright.sync_api import sync_playwright

ROOT = pathlib.Path(__file__).resolve().parents[2]
SITE = ROOT / "docs" / "_build" / "html"
SCREENSHOTS = ROOT / "results" / "site"
WIDTHS = (1400, 390)


def layout_problems(page, name):
    for width in WIDTHS:
        page.set_viewport_size({"width": width, "height": 1300})
        page.screenshot(path=SCREENSHOTS / f"{name}.{width}.png", animations="disabled")
        if page.evaluate("document.documentElement.scrollWidth") > width:
            yield f"{name} is wider than {width} pixels"


def is_broken(link, anchors):
    url = urlparse(link)
    if url.scheme != "file":
        return False
    target = pathlib.Path(unquote(url.path))
    if url.fragment and target in anchors:
        return unquote(url.fragment) not in anchors[target]
    return not target.exists()


def main():
    chromium = shutil.which("chromium")
    files = sorted([*SITE.glob("*.html"), *SITE.glob("[!_]*/*.html")])
    if not chromium or not files:
        sys.exit("Run `apt install chromium` and `make docs` first.")

    problems = []
    anchors = {}
    links = set()
    with sync_playwright() as playwright:
        page = playwright.chromium.launch(executable_path=chromium).new_page(offline=True)
        page.on("requestfailed", lambda request: problems.append(f"Cannot load {request.url}"))
        page.on("pageerror", lambda error: problems.append(f"{page.url}: {error}"))
        for file in files:
            page.goto(file.as_uri())
            anchors[file] = page.eval_on_selector_all("[id]", "all => all.map(e => e.id)")
            links.update(page.eval_on_selector_all("a[href]", "all => all.map(e => e.href)"))
            problems.extend(layout_problems(page, file.relative_to(SITE)))

    problems.extend(f"Broken link: {link}" for link in sorted(links) if is_broken(link, anchors))
    if problems:
        sys.exit("\n".join(problems))
    print(f"Checked {len(files)} pages. Screenshots are in {SCREENSHOTS}.")


if __name__ == "__main__":
    main()
