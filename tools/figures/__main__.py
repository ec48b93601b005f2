"""Rewrites the benchmark page in place."""

from tools.figures import PAGE, refresh

PAGE.write_text(refresh(PAGE.read_text()))
