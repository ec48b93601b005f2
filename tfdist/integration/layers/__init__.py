"""Patches of layers whose result depends on the whole batch."""
