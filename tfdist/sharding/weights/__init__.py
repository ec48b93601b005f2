"""Weights, gradients and optimizer state sharded over ranks (ZeRO stage 3, FSDP).

Start reading in `weight_sharding.py`, which traces each step as if weights were replicated.
`partitioner` rebuilds that graph on shards by the rules of `tensor_rules`, and `schedule` orders
its `collectives`; on GPUs it joins them by `lookahead` and `packing`. Outside of steps, `variable`
makes a sharded variable behave like any other.
"""
