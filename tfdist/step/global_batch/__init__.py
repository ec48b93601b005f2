"""Runs a step that is written for one process on all replicas, with `tfdist.spmd`.

Start with `partitioning`, which follows the decision of `tfdist.step.mode`. `attempts` chooses the
batch sizes to trace for, `tracing` traces the step as one process would run it on the global batch,
and `execution` builds the partitioned graph. Optimizers are not traced:
`optimizer_call` runs them on the replicas with local gradients, so that fusion, compression and
sharding work as in any other step.
"""
