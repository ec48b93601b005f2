"""Rewrites the pages in place."""

from tools.figures import PAGES, refreshed
from tools.figures.tables import ROOT

for page, text in refreshed({page: (ROOT / page).read_text() for page in PAGES}).items():
    (ROOT / page).write_text(text)
