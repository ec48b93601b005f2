"""Patches of layers whose result depends on the global batch.

`batch_shapes` pads ragged data to the longest sample of all replicas. `batch_normalization` chooses
between local and global statistics. `batched_gather` and `per_sample_functions` let operations run
on shards that the general sharding rules cannot handle. `rematerialization` corrects the gradients
of layers that Keras recomputes.
"""
