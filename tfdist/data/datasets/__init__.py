"""Distributed `tf.data` datasets and iterators.

`dataset` and `iterator` pass the shards of a batch source to the replicas. `global_input` is the
default source, for which `sharded_map` rebuilds the user's pipeline, and `per_rank` has the others.
`fast_forward` restores the order of the data when a run resumes.
"""
