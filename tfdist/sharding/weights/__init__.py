"""Weights, gradients and optimizer state sharded over ranks (ZeRO stage 3, FSDP).

Start reading in `weight_sharding.py`, which traces each step as if weights were replicated.
`partitioner` rebuilds that graph on shards by the rules of `tensor_rules`, and `schedule` decides
when the `collectives` run. On GPUs, `lookahead` and `packing` combine several tensors into one
message. Outside of steps, `variable` makes a sharded variable behave like any other.
"""
