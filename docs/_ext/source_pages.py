"""Shows the Python files that the manual links to as pages of the site.

MyST turns a link to a file that is not a page into a download. This extension points such a link at
a page with the file's highlighted text instead. Other files, such as notebooks, stay downloads.
"""

import html
import pathlib
from collections.abc import Iterator

from docutils import nodes
from sphinx import addnodes
from sphinx.application import Sphinx
from sphinx.transforms import SphinxTransform
from sphinx.util.osutil import relative_uri

ROOT = pathlib.Path(__file__).resolve().parents[2]
FOLDER = "_code"


class LinkToSourcePages(SphinxTransform):
    """Replaces the download links of a document, and records their files in its metadata."""

    default_priority = 500  # before Sphinx collects the downloads

    def apply(self) -> None:
        docname = self.env.docname
        for download in list(self.document.findall(addnodes.download_reference)):
            file = pathlib.Path(self.env.relfn2path(download["reftarget"], docname)[1]).resolve()
            if file.suffix != ".py":
                continue
            path = file.relative_to(ROOT).as_posix()
            # Sphinx keeps the metadata between builds, and clears it when it reads a page again.
            self.env.metadata[docname].setdefault("source_files", []).append(path)
            uri = relative_uri(f"{docname}.html", f"{FOLDER}/{path}.html")
            text = download[0].children  # without the wrapper that styles it as a download
            download.replace_self(nodes.reference("", "", *text, refuri=uri, internal=True))


def source_pages(app: Sphinx) -> Iterator[tuple[str, dict[str, str], str]]:
    """Yields the name, the context and the template of each linked file's page."""
    paths = {path for page in app.env.metadata.values() for path in page.get("source_files", ())}
    for path in sorted(paths):
        source = (ROOT / path).read_text(encoding="utf-8")
        code = app.builder.highlighter.highlight_block(source, "python")
        title = html.escape(path)
        body = f'<section class="source-page"><h1>{title}</h1>{code}</section>'
        yield f"{FOLDER}/{path}", {"title": title, "body": body}, "page.html"


def setup(app: Sphinx) -> dict[str, bool]:
    """Registers the extension."""
    app.add_transform(LinkToSourcePages)
    app.connect("html-collect-pages", source_pages)
    return {"parallel_read_safe": True}
