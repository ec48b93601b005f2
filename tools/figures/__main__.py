"""Rewrites the benchmark page and the README in place."""

from tools.figures import PAGE, README, refresh, refresh_readme

PAGE.write_text(refresh(PAGE.read_text()))
README.write_text(refresh_readme(README.read_text()))
