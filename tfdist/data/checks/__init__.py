"""Checks that all ranks read the same input, and explains any difference."""
