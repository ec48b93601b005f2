"""Detects ranks that stall, fail or disagree."""
