"""Partitions a graph that was traced on the global batch, so that each replica computes a shard.

The traced graph defines the result, and sharding it is an optimization that a rule must prove. An
operation without a rule has its inputs gathered and runs on every replica, so deleting a rule makes
a program slower and never wrong. The backward pass is partitioned like any other part of the graph.

```
traced graph ──► propagation ──► scheduling ──► builder ──► a graph for each local replica
                 placements,     drops unused   copies operations, and inserts
                 from `rules`    values         the collectives of `resharding`
```

Start with `placement`, then `signature` and `propagation`. The first two passes are pure and
see no shard sizes, so all ranks arrive at the same collectives. The passes know neither Keras nor
the process group: `tfdist.step.global_batch` connects both.

Reference:
    Xu et al. 2021, "GSPMD", arXiv 2105.04663.
"""
