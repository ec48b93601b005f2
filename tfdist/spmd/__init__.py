"""Partitions a graph that was traced on the global batch, so that each replica computes a shard.

A custom step may combine the samples of a batch in any way, so running it unchanged on each shard
can give other results than one process. Here the graph of the global batch defines the result. An
operation runs on shards only where a rule proves that this gives the same result.

An operation without a rule has its inputs gathered, and runs in full on every replica. So deleting
a rule makes a program slower, but never wrong. The backward pass is partitioned like any other part
of the graph.

```
traced graph ──► propagation ──► scheduling ──► builder ──► a graph for each local replica
                 placements,     drops unused   copies operations, and inserts
                 from `rules`    values         the collectives of `resharding`
```

The result of propagation and scheduling is called the plan: the operations to run, and how each
tensor is divided among the replicas.

Start with `placement`, then `signature` and `propagation`. Propagation and scheduling are pure and
see no shard sizes, so all ranks arrive at the same collectives. The passes depend on neither Keras
nor the process group; `tfdist.step.global_batch` connects them to both.

Reference:
    Xu et al. 2021, "GSPMD", arXiv 2105.04663.
"""
