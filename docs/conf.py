import pathlib
import sys

import tfdist

sys.path.insert(0, str(pathlib.Path(__file__).parent / "_ext"))

project = "tfdist"
author = "The tfdist developers"
version = release = tfdist.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "source_pages"]
exclude_patterns = ["_build"]
html_theme = "furo"
html_show_copyright = False
html_static_path = ["_static"]
html_css_files = ["readable.css"]
myst_heading_anchors = 3
default_role = "literal"  # docstrings mark code as Markdown does
autodoc_member_order = "bysource"
toc_object_entries_show_parents = "hide"  # with its class, a name is too long for the sidebar
autodoc_mock_imports: list[str] = []


def _fences(app, what, name, obj, options, lines):
    """Docstrings draw their pictures between three backticks, as in Markdown; autodoc reads
    reStructuredText.
    """
    inside = False
    result = []
    for line in lines:
        if line.strip() == "```":
            inside = not inside
            result += [".. code-block:: text", ""] if inside else [""]
        else:
            result.append(f"    {line}" if inside else line)
    lines[:] = result


def setup(app):
    app.connect("autodoc-process-docstring", _fences, priority=400)
