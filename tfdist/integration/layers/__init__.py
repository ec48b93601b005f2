"""Patches of layers whose result depends on the global batch.

`batch_shapes` pads ragged data to the longest sample of all replicas. `statistics` declares to the
step analysis what batch normalization and activity regularizers compute. `batch_normalization`
chooses between local and global statistics. `batched_gather` and `per_sample_functions` keep on
shards what no rule could.
"""
