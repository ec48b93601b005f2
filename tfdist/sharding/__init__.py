"""Training state sharded over ranks.

`optimizer_sharding` gives each variable one owner, which updates it and alone holds its optimizer
state (ZeRO stage 1). `redundant` does so with two holders that can change. `weights` also splits
weights and gradients (stage 3). These modules decide what a step computes. Between steps, the last
two leave it to the `ShardStore` to find, copy and move their shards: start reading in `store.py`.
"""
