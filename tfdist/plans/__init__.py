"""Collective schedules, gradient buckets and cost models, as pure functions on NumPy.

Nothing here communicates: ranks that pass the same arguments get the same plan. Start with `plan`,
which represents a collective as rounds of transfers. `algorithms` lists the all-reduce schedules
and chooses one by the model in `cost`. `buckets`, `shards` and `assignment` divide tensors among
messages and ranks. `advice`, `memory` and `failures` make the predictions of `tfdist plan`.
"""
