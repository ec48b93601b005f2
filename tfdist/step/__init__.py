"""The training step; start with `runner.py`."""
