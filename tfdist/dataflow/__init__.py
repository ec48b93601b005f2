"""Recovers from a replica's tensors what one process would compute from the global batch.

This serves only steps that run per replica, such as those written for `tf.distribute`. It guesses
where it has no rule. All other steps are partitioned by `tfdist.spmd`, whose plan also supplies the
warning when a per-replica step may need other replicas' samples.

Start with `dependence`, which defines how a tensor can depend on the batch. `analysis` follows a
tensor through the operations that made it, using the rules in `propagation`, `axes` and `sizes`.
Where the replicas' values would not combine correctly, `conversions` rescales or all-reduces them.
`corrector` applies this to the losses, gradients and other values that leave a step.
"""
