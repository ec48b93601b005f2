"""Patches of losses, metrics and gradient tapes."""
