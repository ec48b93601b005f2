"""All-reduces that XLA compiles into the step on GPUs, where it calls NCCL itself.

Start with `collectives.py`. `sparse.py` reduces the gradients of embeddings with them, and
`device_ids.py` numbers the GPUs as XLA requires. docs/throughput/xla.md says why this is sound.
"""
