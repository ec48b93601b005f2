"""Optimizer state sharded over ranks (ZeRO stage 1)."""
