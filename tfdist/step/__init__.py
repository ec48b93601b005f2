"""The training step.

Each call of `Strategy.run` shards a batch, computes on the replicas, exchanges gradients, updates
the weights and publishes metrics. Start with `runner.py`, which runs these phases. `mode.py`
decides how a step runs, and `execution.py` runs it so. Features plug in through `components.py`,
and `context.py` weights each replica by its share of the batch.
"""
