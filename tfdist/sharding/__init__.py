"""Optimizer state sharded over ranks (ZeRO stage 1), and in `weights` also gradients and weights
(stage 3).
"""
