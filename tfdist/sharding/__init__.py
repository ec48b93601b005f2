"""Training state sharded over ranks.

`optimizer_sharding` gives each variable one owner, which updates it and alone holds its optimizer
state (ZeRO stage 1). `redundant` keeps that state on two ranks instead, and can move it to other
ranks. `weights` also splits weights and gradients (stage 3). These modules decide what a step
computes. Between steps, `redundant` and `weights` rely on the `ShardStore` to find, copy and move
their shards: start reading in `store.py`.
"""
