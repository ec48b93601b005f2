"""Weights, gradients and optimizer state sharded over ranks (ZeRO stage 3, FSDP)."""
