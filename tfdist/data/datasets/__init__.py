"""Distributed `tf.data` datasets and iterators.

Start with `dataset.distribute_dataset`, which picks a batch source from `global_input` or
`per_rank`. `chain` inspects the user's pipeline, `sharded_map` rebuilds it for one rank, and
`iterator` passes the shards to the replicas. `elastic_input` handles ranks that change, and
`fast_forward` restores the order of the data when a run resumes. `cache_files` gives each rank its
own cache file.
"""
