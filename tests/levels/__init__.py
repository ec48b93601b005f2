"""Decides which tests `make test` runs, and measures how good that choice is.

`make test-all` records each test's duration (`recording.py`) and the branches that it reaches on
any rank (`tests/start/branch_coverage.py`). `selection.py` chooses tests by new branches per
second, and marks the others as slow (`markers.py`). `mutation.py` checks that the chosen tests
catch the planted faults of `faults.py`.
"""
