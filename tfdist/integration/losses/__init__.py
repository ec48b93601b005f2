"""Patches of losses, metrics and gradient tapes.

Keras assumes equal shards and independent samples; these patches give the result of one process
without either assumption. Start with `scaling`, which weights a replica's loss by its share of the
batch. `losses` and `metrics` gather the global batch where a shard is not enough, and `gradients`
corrects the gradients of custom steps.
"""
