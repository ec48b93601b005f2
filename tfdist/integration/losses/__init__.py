"""Patches of losses, metrics and gradient tapes.

Keras assumes that shards are equally large, and that a loss treats each sample alone. These patches
give the result that a single process would get, even where that is untrue. Start with `scaling`,
which weights a replica's loss by its share of the batch. `losses` and `metrics` gather the global
batch for what combines samples, and `gradients` corrects the gradients of custom steps.
"""
