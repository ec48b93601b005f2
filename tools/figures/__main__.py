"""Rewrites the benchmark pages and the README in place."""

from tools.figures import ACCURACY_PAGE, PAGE, README, refresh, refresh_accuracy, refresh_readme

PAGE.write_text(refresh(PAGE.read_text()))
ACCURACY_PAGE.write_text(refresh_accuracy(ACCURACY_PAGE.read_text()))
README.write_text(refresh_readme(README.read_text()))
