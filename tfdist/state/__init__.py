"""Training state: the state store, placements and checkpoint files.

Start reading in `store.py`, which knows all variables and the features that have registered state.
A variable's `placement` says which of its values this rank holds. So `training_state` can turn any
variable into the shards that `checkpoint_writer` stores, and load them through `checkpoint_reader`
on any number of ranks. Below those, `shard_layout` says who writes what, `frozen_files` what needs
no writing, `archives` fetches blocks, and `storage` and `transfers` reach folders and buckets.

`initial_values` keeps replicas equal, through `checksums` and `broadcast`. `offload` keeps gathered
optimizer state out of GPU memory.
"""
