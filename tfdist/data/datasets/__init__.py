"""Distributed `tf.data` datasets and iterators.

`dataset` and `iterator` pass the shards of a `BatchSource` to the replicas. The default source is
in `global_input`, and `sharded_map` rebuilds the user's pipeline for it. `per_rank` has the sources
for data that differs between ranks. `fast_forward` restores the order of the data when a run
resumes.
"""
