"""Decides whether a `map` function treats each sample independently."""
