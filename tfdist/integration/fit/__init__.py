"""Hooks into `fit`, `evaluate` and `predict`."""
