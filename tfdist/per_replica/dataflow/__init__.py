"""Recovers from a replica's tensors what one process would compute from the global batch.

This serves only steps that run per replica, such as those written for `tf.distribute`. All other
steps are partitioned by `tfdist.spmd`. Its rules decide where the batch axis goes here too: `axes`
asks them, and where they would gather, the step warns of its `assumptions`.

Start with `dependence`, which defines how a tensor can depend on the batch. `analysis` follows a
tensor through the operations that made it, and `propagation` and `sizes` track its scale.
Where the replicas' values would not combine correctly, `conversions` rescales or all-reduces them.
`corrector` applies this to the losses, gradients and other values that leave a step.
"""
